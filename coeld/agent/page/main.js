// The page: which chat is shown, what the buttons and keys do.

import { get } from "./api.js";
import { exportChats, importChats } from "./archive.js";
import { allRead, take } from "./attachments.js";
import { onChange, openCatalogue } from "./catalogue.js";
import * as chats from "./chats.js";
import { byId, el, phone, renew } from "./dom.js";
import { draw } from "./log.js";
import { checkSettings, onSettingsChange, showSettings } from "./settings.js";
import { remember, remembered } from "./stores.js";
import { look, setBusy } from "./swarm.js";
import { answer, anyRunning, isRunning, isRunningElsewhere, stop } from "./talk.js";

const MODELS_MS = 3000;
const ELSEWHERE_MS = 1000; // a tab that dies in an answer sends no event
const BUSY = "This chat is busy: another tab is answering in it. You can send when that answer has ended.";
const DELETED = "The chat was deleted in another tab, so this is a new one.";
const text = byId("text"), send = byId("send"), log = byId("log"), model = byId("model");
const byTouch = matchMedia("(pointer: coarse)");
let chat = resumed() ?? chats.all()[0] ?? chats.begin();
let wasDeleted = false; // the chat that was shown before this one
let timer = 0;
let waits = false;
let jumps = false; // to the end of the chat
let listed = "";

// What a reload keeps

/** A chat without messages is not stored, so the tab keeps its settings. */
function rememberPlace() {
  const { id, at, ...blank } = chat;
  remember("place", chat.messages.length ? { id } : { blank });
  remember("draft", text.value);
}

function resumed() {
  const { id, blank } = remembered("place") ?? {};
  return blank ? Object.assign(chats.begin(), blank) : id && chats.find(id);
}

// What is shown

/** Draw at the next frame, however much has changed until then. */
function refresh() {
  if (waits) return;
  waits = true;
  requestAnimationFrame(() => {
    waits = false;
    const busy = isRunning(chat), elsewhere = isRunningElsewhere(chat);
    const note = elsewhere ? BUSY : wasDeleted ? DELETED : "";
    renew("elsewhere", note, () => [note]);
    byId("elsewhere").hidden = !note;
    byId("no-room").hidden = !chats.anyUnsaved();
    clearTimeout(timer);
    if (elsewhere) timer = setTimeout(refresh, ELSEWHERE_MS);
    document.body.classList.toggle("fresh", chat.messages.length === 0); // first, since a hidden log cannot scroll
    draw(log, chat, busy || elsewhere, { again, edit, refresh });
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
  const on = (id, action) => () => chats.find(id) && action(chats.find(id));
  renew("chat-list", found.map(({ id, title }) => [id, title, id === chat.id]), (rows) => rows.map(([id, title, isShown]) =>
    el("li", { class: isShown && "current", "data-key": id },
      el("button", { "aria-current": isShown && "true", click: on(id, open) }, title || "…"),
      el("button", { class: "icon quiet rename", "aria-label": `Rename ${title}`, click: on(id, rename) }, "✎"),
      el("button", { class: "icon quiet delete", "aria-label": `Delete ${title}`, click: on(id, remove) }, "✕"))));
}

function open(one) {
  const isFirst = one === chat && !one.messages.length; // a browser without chats has no place to return to yet
  chat = one;
  if (!isFirst) rememberPlace();
  wasDeleted = false;
  jumps = true;
  showModel();
  showSettings(chat); // at once, or an edit before the next frame would change the previous chat
  document.body.classList.remove("chats-open");
  drawList();
  refresh();
  if (!byTouch.matches) text.focus();
}

function rename(one) {
  const title = prompt("Name of this chat", one.title)?.trim();
  if (!title) return;
  one.title = title;
  chats.keep(one);
  drawList();
  refresh();
  if (!byTouch.matches) text.focus();
}

function remove(one) {
  if (!confirm(`Delete “${one.title}”?`)) return;
  stop(one);
  chats.forget(one);
  open(one.id === chat.id ? chats.all()[0] ?? chats.begin() : chat);
}

/** Show what other tabs have changed. What is typed stays, also if its chat is gone. */
function catchUp() {
  if (chats.find(chat.id) !== chat) {
    stop(chat);
    chat = chats.begin();
    wasDeleted = true;
    rememberPlace();
    showSettings(chat);
  }
  showModel();
  drawList();
  refresh();
}

// Asking

function keepSettings(one) {
  if (one.messages.length) chats.keep(one);
  rememberPlace();
  refresh();
}

function mayAsk() {
  const before = chat;
  if (chats.find(chat.id) !== chat) catchUp();
  refresh();
  return chat === before && !isRunning(chat) && !isRunningElsewhere(chat) && checkSettings();
}

function ask(one, previous) {
  one.model = model.value;
  answer(one, model.value, refresh, previous);
  open(one);
}

const isEmpty = ({ content, images, files }) => !content && !images && !files;
const titleOf = ({ content, files }) => content.split("\n")[0].slice(0, 60) || files?.[0].name || "Image";

async function submit() {
  await allRead();
  if (!mayAsk()) return;
  const message = { role: "user", content: text.value.trim(), ...take() };
  if (isEmpty(message)) return;
  chat.title ||= titleOf(message);
  chat.messages.push(message);
  text.value = "";
  ask(chat);
}

function again() {
  if (mayAsk()) ask(chat, chat.messages.pop());
}

/** Ask a changed question in place of the old one and all that followed it. */
function edit(message, content) {
  if (!mayAsk()) return;
  const at = chat.messages.indexOf(message), edited = { ...message, content };
  if (at < 0 || isEmpty(edited)) return;
  chat.messages.splice(at, Infinity, edited);
  if (at === 0 && chat.title === titleOf(message)) chat.title = titleOf(edited);
  ask(chat);
}

function showSwarm(shown) {
  document.body.classList.toggle("no-swarm", !shown);
  byId("show-swarm").setAttribute("aria-expanded", String(shown));
}

/** Select the chat's model if it is in the menu, and else the default one. */
function showModel() {
  const usable = [...model.options].filter((one) => !one.disabled);
  model.value = (usable.find((one) => one.value === chat.model) ?? usable[0])?.value;
}

/** The menu is rebuilt only when it changes, which would close it. The default model is listed first. */
async function listModels() {
  const data = (await get("v1/models").catch(() => null))?.data;
  const now = JSON.stringify(data?.map(({ id, x_coeld }) => [id, x_coeld.reasoning_switch]));
  if (!data || now === listed) return;
  listed = now;
  const noChat = (one) => one.x_coeld.kind !== "chat";
  model.replaceChildren(...data.map((one) =>
    el("option", { value: one.id, disabled: noChat(one), "data-reasoning": one.x_coeld.reasoning_switch },
      noChat(one) ? `${one.id} (${one.x_coeld.kind})` : one.id)));
  if (data.every(noChat)) model.prepend(el("option", { value: "", selected: true }, "no model yet"));
  showModel();
  refresh();
}

// Buttons and keys

byId("composer").addEventListener("submit", (event) => {
  event.preventDefault();
  if (isRunning(chat)) stop(chat);
  else submit();
});
send.addEventListener("click", (event) => event.detail > 1 && event.preventDefault()); // it would undo the first click
text.addEventListener("input", rememberPlace);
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
model.addEventListener("change", () => {
  chat.model = model.value;
  keepSettings(chat);
  look();
});
onChange(listModels);
byId("show-swarm").addEventListener("click", () => showSwarm(document.body.classList.contains("no-swarm")));
onSettingsChange(keepSettings);
byId("search").addEventListener("input", drawList);
for (const id of ["export", "rescue", "export-unsaved"]) byId(id).addEventListener("click", exportChats);
byId("import").addEventListener("click", () => byId("import-file").click());
byId("import-file").addEventListener("change", async ({ target }) => {
  if (!target.files.length) return;
  const report = await importChats(target.files[0]).catch((error) => `${error.message} Nothing was imported.`);
  target.value = byId("search").value = "";
  drawList();
  byId("chats-note").textContent = report;
  refresh();
});
addEventListener("beforeunload", (event) => (byId("origin-lost").hidden && !chats.anyUnsaved()) || event.preventDefault());
document.addEventListener("visibilitychange", look);
chats.onChange(catchUp);

showSwarm(!phone.matches);
text.value = remembered("draft") ?? "";
open(chat);
look();
listModels();
setInterval(() => document.hidden || listModels(), MODELS_MS);
