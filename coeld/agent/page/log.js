// The conversation as it is shown: a node for each message, drawn again only where it has changed.

import { copyButton, el } from "./dom.js";
import { show } from "./markdown.js";

const NEAR_PX = 80;

/** Show a chat in `log`. `again` asks the last question anew. */
export function draw(log, chat, busy, again) {
  const follows = log.scrollHeight - log.scrollTop - log.clientHeight < NEAR_PX;
  if (log.chat !== chat.id) log.replaceChildren();
  log.chat = chat.id;
  while (log.children.length > chat.messages.length) log.lastChild.remove();
  chat.messages.forEach((message, at) => {
    const last = at === chat.messages.length - 1;
    if (!log.children[at]) log.append(message.role === "user" ? question(message) : reply());
    if (message.role !== "user") update(log.children[at], message, last, busy && last, again);
  });
  if (follows) log.scrollTop = log.scrollHeight;
}

const question = ({ content, images = [] }) =>
  el("article", { class: "question" },
    images.map((src, at) => el("img", { src, alt: `Image ${at + 1}` })), content ? el("p", {}, content) : null);

const reply = () =>
  el("article", { class: "reply" },
    el("details", { class: "reasoning", hidden: true }, el("summary", {}, "Thoughts"), el("p")),
    el("div", { class: "text" }), el("p", { class: "trouble", hidden: true }), el("footer"));

function update(node, message, last, busy, again) {
  const [thoughts, text, trouble, footer] = node.children;
  thoughts.hidden = !message.reasoning;
  thoughts.lastChild.textContent = message.reasoning ?? "";
  show(text, message.content);
  node.classList.toggle("busy", busy);
  node.setAttribute("aria-busy", String(busy)); // read aloud when it is whole
  trouble.textContent = message.error ?? (message.waiting && `Waiting: ${message.waiting}`) ?? "";
  trouble.hidden = !trouble.textContent;
  const facts = busy ? "" : told(message);
  const state = `${facts}|${busy}|${last}`;
  if (footer.state === state) return;
  footer.state = state;
  footer.replaceChildren(...(busy ? [] : [
    message.content && copyButton(() => message.content),
    last && el("button", { type: "button", class: "quiet", click: again }, "Ask again"),
    el("small", {}, facts),
  ].filter(Boolean)));
}

function told({ tokens, speed, forgotten, cut }) {
  const parts = [];
  if (tokens) parts.push(`${tokens} tokens`);
  if (speed) parts.push(`${speed.toFixed(1)} a second`);
  if (forgotten) parts.push(`without the oldest ${forgotten} messages: the context is full`);
  if (cut) parts.push("cut off before its end");
  return parts.join(", ");
}
