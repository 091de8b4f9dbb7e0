// Exports all chats to a JSON file, and imports such a file. Importing never replaces a chat.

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
  tokens: number, speed: number, forgotten: number, omitted: number, cut: oneOf(true, false),
});
const readChat = record({ title: text, at: number, messages: listOf(readMessage) },
  { model: text, system: text, temperature: number, kl_budget: number, reasoning: oneOf("on", "off") });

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

const identity = ({ at, messages }) => JSON.stringify([at, messages.map(({ content }) => content)]);

/** Returns a report for the user. Throws an Error that says why nothing was imported. */
export async function importChats(file) {
  const found = await readFile(file), known = new Set(chats.all().map(identity));
  const fresh = found.filter((chat) => !known.has(identity(chat)));
  let added = 0;
  for (const one of fresh) {
    const chat = Object.assign(chats.begin(), one);
    if (chats.keep(chat)) added++;
    else chats.forget(chat);
  }
  return [
    `Imported ${added} of ${found.length} chats.`,
    fresh.length < found.length && `Already here: ${found.length - fresh.length}.`,
    added < fresh.length && "This browser has no room for more: delete old chats, and import again.",
  ].filter(Boolean).join(" ");
}
