// The page: which chat is shown, what the buttons and keys do.

import { get } from "./api.js";
import { exportChats, importChats } from "./archive.js";
import { take } from "./attachments.js";
import { onChange, openCatalogue } from "./catalogue.js";
import * as chats from "./chats.js";
import { byId, el, phone } from "./dom.js";
import { draw } from "./log.js";
import { checkSettings, onSettingsChange, showSettings } from "./settings.js";
import { look, setBusy } from "./swarm.js";
import { answer, anyRunning, isRunning, stop } from "./talk.js";

const MODELS_MS = 3000;
const NO_ROOM = "This browser has no room for more chats: export them and delete old ones, or this one is lost with the page.";
const text = byId("text"), send = byId("send"), log = byId("log"), model = byId("model");
const byTouch = matchMedia("(pointer: coarse)");
let chat = chats.all()[0] ?? chats.begin();
let waits = false;
let jumps = false; // to the end of the chat
let listed = "";
let hasChosen = false; // until then, the menu follows the default model

// What is shown

/** Draw at the next frame, however much has changed until then. */
function refresh() {
  if (waits) return;
  waits = true;
  requestAnimationFrame(() => {
    waits = false;
    const busy = isRunning(chat);
    document.body.classList.toggle("fresh", chat.messages.length === 0); // first, since a hidden log cannot scroll
    draw(log, chat, busy, { again, edit, refresh });
    if (jumps) log.scrollTop = log.scrollHeight;
    jumps = false;
    showSettings(chat);
    send.textContent = busy ? "■" : "↑";
    send.setAttribute("aria-label", busy ? "Stop" : "Send");
    setBusy(anyRunning());
  });
}

function drawList() {
  const query = byId("search").value, found = chats.search(query);
  byId("chats-note").textContent = query && !found.length ? "No chat matches." : "";
  byId("chat-list").replaceChildren(...found.map((one) =>
    el("li", { class: one.id === chat.id && "current" },
      el("button", { "aria-current": one.id === chat.id && "true", click: () => open(one) }, one.title || "…"),
      el("button", { class: "icon quiet rename", "aria-label": `Rename ${one.title}`, click: () => rename(one) }, "✎"),
      el("button", { class: "icon quiet delete", "aria-label": `Delete ${one.title}`, click: () => remove(one) }, "✕"))));
}

function open(one) {
  chat = one;
  jumps = true;
  choose(one.model);
  document.body.classList.remove("chats-open");
  drawList();
  refresh();
  if (!byTouch.matches) text.focus();
}

function rename(one) {
  const title = prompt("Name of this chat", one.title)?.trim();
  if (!title) return;
  one.title = title;
  one.at += 1; // other tabs see a change, but it keeps its place in the list
  const saved = chats.keep(one);
  drawList();
  if (!saved) byId("chats-note").textContent = NO_ROOM;
  if (!byTouch.matches) text.focus();
}

function remove(one) {
  if (!confirm(`Delete “${one.title}”?`)) return;
  stop(one);
  chats.forget(one);
  if (one.id === chat.id) chat = chats.all()[0] ?? chats.begin();
  open(chat);
}

// Asking

function keep(one) {
  one.at = Date.now();
  if (!chats.keep(one)) one.messages.at(-1).error = NO_ROOM;
}

async function ask(one, previous) {
  one.model = model.value;
  const answered = answer(one, model.value, refresh, previous);
  one.at = Date.now();
  chats.keep(one);
  open(one);
  await answered;
  keep(one);
  refresh();
}

const isEmpty = ({ content, images, files }) => !content && !images && !files;
const titleOf = ({ content, files }) => content.split("\n")[0].slice(0, 60) || files?.[0].name || "Image";

async function submit() {
  if (isRunning(chat) || !checkSettings()) return;
  const attached = await take(), message = { role: "user", content: text.value.trim(), ...attached };
  if (isEmpty(message)) return;
  chat.title ||= titleOf(message);
  chat.messages.push(message);
  text.value = "";
  ask(chat);
}

function again() {
  if (!isRunning(chat) && checkSettings()) ask(chat, chat.messages.pop());
}

/** Ask a changed question in place of the old one and all that followed it. */
function edit(message, content) {
  const at = chat.messages.indexOf(message), edited = { ...message, content };
  if (isRunning(chat) || at < 0 || isEmpty(edited) || !checkSettings()) return;
  chat.messages.splice(at, Infinity, edited);
  if (at === 0 && chat.title === titleOf(message)) chat.title = titleOf(edited);
  ask(chat);
}

function showSwarm(shown) {
  document.body.classList.toggle("no-swarm", !shown);
  byId("show-swarm").setAttribute("aria-expanded", String(shown));
}

/** Select a model, if it is in the menu. */
function choose(name) {
  if ([...model.options].some((one) => one.value === name && !one.disabled)) model.value = name;
}

/** The menu is rebuilt only when it changes, which would close it. The default model is listed first. */
async function listModels() {
  const data = (await get("v1/models").catch(() => null))?.data;
  const now = JSON.stringify(data?.map(({ id, x_coeld }) => [id, x_coeld.reasoning_switch]));
  if (!data || now === listed) return;
  listed = now;
  const chosen = (hasChosen && model.value) || chat.model;
  const noChat = (one) => one.x_coeld.kind !== "chat";
  model.replaceChildren(...data.map((one) =>
    el("option", { value: one.id, disabled: noChat(one), "data-reasoning": one.x_coeld.reasoning_switch },
      noChat(one) ? `${one.id} (${one.x_coeld.kind})` : one.id)));
  if (data.every(noChat)) model.prepend(el("option", { value: "", selected: true }, "no model yet"));
  choose(chosen);
  refresh();
}

// Buttons and keys

byId("composer").addEventListener("submit", (event) => {
  event.preventDefault();
  if (isRunning(chat)) stop(chat);
  else submit();
});
text.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || byTouch.matches) return;
  event.preventDefault();
  submit();
});
addEventListener("keydown", (event) => {
  if (event.key !== "Escape" || (event.target.id === "search" && event.target.value) || document.querySelector("dialog[open]")) return;
  if (document.body.classList.contains("chats-open")) document.body.classList.remove("chats-open");
  else stop(chat);
});
byId("ideas").addEventListener("click", ({ target }) => {
  if (!target.matches("button")) return;
  text.value = target.textContent;
  submit();
});
byId("new-chat").addEventListener("click", () => open(chats.begin()));
byId("open-chats").addEventListener("click", () => document.body.classList.add("chats-open"));
byId("close-chats").addEventListener("click", () => document.body.classList.remove("chats-open"));
byId("show-catalogue").addEventListener("click", openCatalogue);
model.addEventListener("change", () => (hasChosen = true));
model.addEventListener("change", look);
model.addEventListener("change", refresh);
onChange(listModels);
byId("show-swarm").addEventListener("click", () => showSwarm(document.body.classList.contains("no-swarm")));
onSettingsChange((one) => one.messages.length && keep(one));
byId("search").addEventListener("input", drawList);
byId("export").addEventListener("click", exportChats);
byId("rescue").addEventListener("click", exportChats);
byId("import").addEventListener("click", () => byId("import-file").click());
byId("import-file").addEventListener("change", async ({ target }) => {
  if (!target.files.length) return;
  const report = await importChats(target.files[0]).catch((error) => `${error.message} Nothing was imported.`);
  target.value = byId("search").value = "";
  drawList();
  byId("chats-note").textContent = report;
  refresh();
});
addEventListener("beforeunload", (event) => byId("origin-lost").hidden || event.preventDefault());
addEventListener("pagehide", () => chats.all().filter(isRunning).forEach(keep));
document.addEventListener("visibilitychange", look);
chats.onChange(() => {
  drawList();
  if (!isRunning(chat)) chat = chats.all().find(({ id }) => id === chat.id) ?? chat;
  refresh();
});

showSwarm(!phone.matches);
open(chat);
look();
listModels();
setInterval(() => document.hidden || listModels(), MODELS_MS);
