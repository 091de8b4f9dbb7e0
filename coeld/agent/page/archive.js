// Exports all chats to a JSON file, and imports such a file. Importing never replaces a message.

import { textOf } from "./attachments.js";
import * as chats from "./chats.js";
import { el } from "./dom.js";

const FORMAT = "coeld-chats", VERSION = 1;
const FILE_BYTES_MAX = 50_000_000;

// Each reader returns a clean copy of a value, or throws.
const checked = (isValid) => (value) => {
  if (!isValid(value)) throw new TypeError("invalid value");
  return value;
};
const text = checked((value) => typeof value === "string"), number = checked(Number.isFinite);
const oneOf = (...values) => checked((value) => values.includes(value));
const listOf = (read) => (values) => values.map(read);
const record = (required, optional = {}) => (value) => Object.fromEntries(
  Object.entries({ ...required, ...optional })
    .filter(([name]) => name in required || value[name] != null).map(([name, read]) => [name, read(value[name])]));

const readMessage = record({ role: oneOf("user", "assistant"), content: text }, {
  images: listOf(checked((url) => url.startsWith("data:image/"))), files: listOf(record({ name: text, text })),
  reasoning: text, model: text, error: text, notice: text, previous: text,
  tokens: number, speed: number, forgotten: number, omitted: number, cut: oneOf(true, false), repeats: oneOf(true, false),
  trafficBytes: number, copyBytes: number,
  budgetReached: oneOf(true, false), answeredBy: text, incomplete: oneOf(true, false), tooLarge: oneOf(true, false),
});
const readChat = record({ title: text, at: number, messages: listOf(readMessage) },
  { id: text, model: text, system: text, temperature: number, kl_budget: number, reasoning_budget_tokens: number, reasoning: oneOf("on", "off") });

export function exportChats() {
  const json = JSON.stringify({ format: FORMAT, version: VERSION, chats: chats.all() }, null, 1);
  const href = URL.createObjectURL(new Blob([json], { type: "application/json" }));
  el("a", { href, download: `${FORMAT}-${new Date().toISOString().slice(0, 10)}.json` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

async function readFile(file) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`${file.name} is larger than ${FILE_BYTES_MAX / 1e6} MB.`);
  const found = await textOf(file).then(JSON.parse).catch(() => null);
  if (found?.format !== FORMAT) throw new Error(`${file.name} is not a complete file from this page's Export.`);
  if (found.version !== VERSION) throw new Error(`${file.name} is from a newer version of coeld.`);
  try {
    return found.chats.map(readChat);
  } catch {
    throw new Error(`${file.name} has a damaged chat.`);
  }
}

const said = ({ role, content, images = [], files = [] }) => JSON.stringify([role, content, images, files]);
const beginsWith = (messages, start) => start.every((one, at) => one === messages[at]);

/** Returns a test of whether a saved chat has all messages of another. A renamed or continued one does. */
function savedTest(saved) {
  const byOpening = new Map();
  for (const messages of saved.map((chat) => chat.messages.map(said))) {
    if (!byOpening.has(messages[0])) byOpening.set(messages[0], []);
    byOpening.get(messages[0]).push(messages);
  }
  return (chat) => {
    const messages = chat.messages.map(said);
    return byOpening.get(messages[0])?.some((other) => beginsWith(other, messages));
  };
}

/** `same` is the saved chat with this id. It gets the messages that it lacks; if the two have
 * diverged, both are kept. Returns false when the browser has no room. */
function add({ id, ...one }, same) {
  if (same && beginsWith(one.messages.map(said), same.messages.map(said))) {
    const before = { ...same };
    const messages = [...same.messages, ...one.messages.slice(same.messages.length)];
    if (chats.keep(Object.assign(same, { messages, at: Math.max(one.at, same.at + 1) }))) return true;
    chats.keep(Object.assign(same, before));
    return false;
  }
  const chat = Object.assign(chats.begin(id), one);
  if (chats.keep(chat)) return true;
  chats.forget(chat);
  return false;
}

/** Returns a report for the user. Throws an Error that says why nothing was imported. */
export async function importChats(file) {
  const found = await readFile(file), saved = chats.all();
  const isSaved = savedTest(saved), byId = new Map(saved.map((chat) => [chat.id, chat]));
  const fresh = found.filter((chat) => !isSaved(chat));
  const added = fresh.filter((chat) => add(chat, byId.get(chat.id))).length;
  return [
    `Imported ${added} of ${found.length} chats.`,
    fresh.length < found.length && `Already here: ${found.length - fresh.length}.`,
    added < fresh.length && "This browser has no room for more: delete old chats, and import again.",
  ].filter(Boolean).join(" ");
}
