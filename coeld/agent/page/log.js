// The conversation as it is shown: a node for each message, drawn again only where it has changed.
// Answers are formatted when they come near the screen, so a long chat opens about as fast as a short one.

import { copyButton, el, progressBar } from "./dom.js";
import { MarkdownView } from "./markdown.js";
import { isBeingWritten } from "./replica.js";
import { timeLeft } from "./verdict.js";

const NEAR_PX = 80;
const FORMATTED_MARGIN = "200% 0px"; // two screens above and below
const LONG_PROMPT_MS = 2000; // the progress of a quicker one would only flicker
const LONG_PROMPT_TOKENS = 200; // decides until the speed is known
const size = (bytes) => (bytes >= 1e6 ? `${(bytes / 1e6).toFixed(1)} MB` : `${Math.ceil(bytes / 1e3)} kB`);

/** Show a chat in `log`. `actions.again()` asks the last question anew, and `actions.edit(message, text)`
 * changes a question. `actions.refresh()` has it drawn again. */
export function draw(log, chat, busy, actions) {
  const heightPx = Math.max(log.clientHeight, log.drawnHeightPx ?? 0); // a banner may have taken some since
  const follows = log.scrollHeight - log.scrollTop - heightPx < NEAR_PX;
  log.drawnHeightPx = log.clientHeight;
  const stale = [...log.children].findIndex((node, at) => node.message !== chat.messages[at]);
  if (stale >= 0) [...log.children].slice(stale).forEach((node) => node.remove());
  log.classList.toggle("answering", busy);
  log.observer ??= observeNearness(log, actions.refresh);
  for (const message of chat.messages.slice(log.children.length)) {
    const node = message.role === "user" ? question(message, actions.edit) : reply(actions.refresh);
    log.append(Object.assign(node, { message }));
    if (node.view) log.observer.observe(node);
  }
  // The newest is formatted first. Only the last message changes, so others that are far away are skipped.
  for (let node = log.lastChild; node; node = node.previousSibling) {
    const last = node === log.lastChild, grows = (busy && last) || isBeingWritten(node.message);
    if (node.view && (last || node.view.wanted || !node.settled)) update(node, node.message, last, grows, actions.again);
    node.settled = !last;
  }
  if (follows) log.scrollTop = log.scrollHeight;
}

const observeNearness = (log, refresh) => new IntersectionObserver((entries) => {
  for (const { target, isIntersecting } of entries) target.view.wanted = isIntersecting;
  refresh();
}, { root: log, rootMargin: FORMATTED_MARGIN });

function question(message, edit) {
  const { content, images = [], files = [] } = message;
  const button = el("button", { type: "button", class: "quiet edit", click: openEditor }, "Edit");
  const node = el("article", { class: "question" },
    images.map((src, at) => el("img", { src, alt: `Image ${at + 1}` })),
    files.map(({ name, text }) => el("details", { class: "file" }, el("summary", {}, name), el("pre", {}, text))),
    content ? el("p", {}, content) : null, button);

  function openEditor() {
    const area = el("textarea", { "aria-label": "Edited message", required: !images.length && !files.length }, content);
    const close = () => {
      form.remove();
      button.focus();
    };
    const submit = (event) => {
      event.preventDefault();
      edit(message, area.value.trim());
    };
    const form = el("form", { submit, keydown: ({ key }) => key === "Escape" && close() }, area,
      el("small", {}, "Sending replaces all later messages."),
      el("button", { type: "button", click: close }, "Cancel"), el("button", { class: "resend" }, "Send"));
    node.append(form);
    area.focus();
    area.selectionStart = area.value.length;
  }
  return node;
}

function reply(refresh) {
  const text = el("div", { class: "text" });
  const folded = (name, title) => el("details", { class: name, hidden: true }, el("summary", {}, title), el("p"));
  const node = el("article", { class: "reply" },
    folded("reasoning", "Thoughts"), text, folded("previous", "Previous answer"),
    el("p", { class: "notice", hidden: true }), el("p", { class: "trouble", hidden: true }), el("footer"));
  return Object.assign(node, { view: Object.assign(new MarkdownView(text, refresh), { wanted: false }) });
}

/** Setting the same text again would end the reader's selection. */
function setText(node, text = "") {
  if (node.textContent !== text) node.textContent = text;
}

/** How far a long prompt is, from the stream's `prompt_progress`; null for a short one. */
function promptProgress({ total, processed, time_ms: timeMs, remaining_ms: remainingMs }) {
  const long = remainingMs == null ? total - processed >= LONG_PROMPT_TOKENS : timeMs + remainingMs >= LONG_PROMPT_MS;
  if (!long) return null;
  const tokens = `${processed.toLocaleString("en")} of ${total.toLocaleString("en")} tokens`;
  const percent = Math.floor((100 * processed) / total);
  const left = remainingMs ? `, ${timeLeft(remainingMs / 1000)}` : "";
  return progressBar(processed / total, `Reading the prompt: ${percent} % (${tokens})${left}`);
}

function update(node, message, last, busy, again) {
  const [thoughts, , previous, notice, trouble, footer] = node.children;
  thoughts.hidden = !message.reasoning;
  setText(thoughts.lastChild, message.reasoning);
  node.view.show(message.content, busy);
  previous.hidden = busy || !message.previous;
  setText(previous.lastChild, message.previous);
  notice.hidden = !message.notice;
  setText(notice, message.notice);
  node.classList.toggle("busy", busy);
  node.setAttribute("aria-busy", String(busy)); // read aloud when it is whole
  trouble.textContent = message.error ?? (busy && message.waiting ? `Waiting: ${message.waiting}` : "");
  trouble.hidden = !trouble.textContent;
  trouble.classList.toggle("waiting", !message.error);
  const facts = busy ? JSON.stringify(message.prompt) : told(message, node.view.refused);
  const state = `${facts}|${busy}|${last}`;
  if (footer.state === state) return;
  footer.state = state;
  footer.replaceChildren(...(busy ? [message.prompt && promptProgress(message.prompt)] : [
    message.content && copyButton(() => message.content),
    last && el("button", { type: "button", class: "quiet", click: again }, "Ask again"),
    el("small", {}, facts),
  ]).filter(Boolean));
}

function told(message, unformatted) {
  const { answeredBy, tokens, speed, trafficBytes, copyBytes, forgotten, omitted, cut, repeats, budgetReached, notice } = message;
  const parts = answeredBy ? [answeredBy] : [];
  const hasText = message.content || message.reasoning;
  if (message.tooLarge) parts.push("the model will not see this question later either");
  else if (hasText ? message.incomplete : !message.error && tokens == null) parts.push("incomplete: it was stopped before its end");
  if (tokens) parts.push(`${tokens} tokens${notice ? " after the interruption" : ""}`);
  if (speed) parts.push(`${speed.toFixed(1)} a second`);
  if (trafficBytes) parts.push(`${size(trafficBytes)} between devices${copyBytes ? ` (${size(copyBytes)} of KV copies)` : ""}`);
  if (forgotten) parts.push(`without the oldest ${forgotten} messages: the context is full`);
  if (omitted) parts.push(`without ${omitted} of the images, which this model was not shown`);
  if (budgetReached) parts.push("reasoning ended at its budget");
  if (cut) parts.push(repeats ? "ended because it only repeats itself" : "cut off before its end");
  if (unformatted) parts.push("too long or too complex to format");
  return parts.join(", ");
}
