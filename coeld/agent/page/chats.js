// The chats that this browser keeps: one entry of localStorage each, which all tabs merge with their copy.
// A running answer has a small entry of its own, so that a chat with images is not written every second.
// A chat that finds no room waits in the tab's own store, and is saved once there is room.

import { newId, Replica } from "./replica.js";
import { own, parsed, shared } from "./stores.js";

const CHAT = "coeld.chat.", ANSWER = "coeld.answer.";

/** By the chats' ids: { replica, seen, wrote }, the last two being texts of the chat's entry. */
const live = new Map();
/** These are the ids of the chats that found no room. They stay listed, so that they can be exported. */
const unsaved = new Set();
let changed = () => {};

/** `listener` is called when another tab has changed something. */
export function onChange(listener) {
  changed = listener;
}

export const anyUnsaved = () => unsaved.size > 0;
export const exists = (chat) => live.get(chat.id)?.replica.chat === chat;

function entryOf(id) {
  if (!live.has(id)) live.set(id, { replica: new Replica(id) });
  return live.get(id);
}

function chatIn(text) {
  const found = parsed(text);
  return Array.isArray(found?.messages) && found.messages.every(Boolean) ? found : null;
}

/** Take in what other tabs have stored. Returns whether the stored chat lacks something of this tab's. */
function pull(id) {
  const text = shared.get(CHAT + id), seen = live.get(id)?.seen;
  if (seen && !text) drop(id);
  const stored = text !== seen && chatIn(text);
  const isAhead = stored && Object.assign(entryOf(id), { seen: text }).replica.merge(stored);
  const answer = parsed(shared.get(ANSWER + id));
  if (answer) live.get(id)?.replica.mergeAnswer(answer);
  return isAhead;
}

function push(id) {
  const entry = live.get(id), text = JSON.stringify(entry.replica), answer = shared.get(ANSWER + id);
  shared.remove(ANSWER + id); // the chat includes it, and may need its room
  if (shared.set(CHAT + id, text)) {
    entry.seen = entry.wrote = text;
    unsaved.delete(id);
    own.remove(CHAT + id);
    return true;
  }
  if (answer) shared.set(ANSWER + id, answer);
  unsaved.add(id);
  own.set(CHAT + id, text);
  return false;
}

function drop(id) {
  live.delete(id);
  unsaved.delete(id);
  own.remove(CHAT + id);
  shared.remove(ANSWER + id);
}

/** The chat with this id as it is now, if there is one. It is always the same object. */
export function find(id) {
  if (pull(id)) push(id);
  return live.get(id)?.replica.chat;
}

/** All, the newest first. */
export const all = () =>
  [...new Set([...shared.names(CHAT), ...unsaved])].map(find).filter(Boolean).sort((one, other) => other.at - one.at);

/** Unicode does not split these into a letter and an accent. */
const PLAIN_LETTERS = { æ: "ae", đ: "d", ı: "i", ł: "l", ø: "o", œ: "oe", ς: "σ", ß: "ss" };
const folded = (text) =>
  text.normalize("NFKD").toLowerCase().replace(/[\u0300-\u036fæđıłøœςß]/g, (letter) => PLAIN_LETTERS[letter] ?? "");

/** The chats whose title, messages or file names have all words of `query`, ignoring case and accents. */
export function search(query) {
  const words = folded(query).match(/\S+/g);
  if (!words) return all();
  const texts = ({ title, messages }) =>
    [title, ...messages.flatMap(({ content, files = [] }) => [content, ...files.map(({ name }) => name)])];
  return all().filter((chat) => {
    const text = folded(texts(chat).join("\n"));
    return words.every((word) => text.includes(word));
  });
}

/** A new chat, with the id `wanted` if that is free. */
export function begin(wanted = "") {
  const isFree = /^\w{1,32}$/.test(wanted) && !live.has(wanted);
  return Object.assign(entryOf(isFree ? wanted : newId()).replica.chat, { title: "", at: Date.now() });
}

/** Returns false when the browser has no room. What was deleted stays so. */
export function keep(chat) {
  pull(chat.id);
  return !exists(chat) || push(chat.id);
}

/** Save a running answer of a chat that has been kept since the answer began. */
export function keepAnswer(chat, message) {
  const isSaved = find(chat.id) === chat && !unsaved.has(chat.id)
    && shared.set(ANSWER + chat.id, JSON.stringify(live.get(chat.id).replica.answer(message)));
  if (!isSaved) keep(chat);
}

const keepUnsaved = () => [...unsaved].forEach((id) => keep(live.get(id).replica.chat));

export function forget(chat) {
  drop(chat.id);
  shared.remove(CHAT + chat.id);
  keepUnsaved();
}

function catchUp() {
  [...live.keys()].forEach(find);
  changed();
}

addEventListener("storage", ({ key, newValue }) => {
  if (key?.startsWith(CHAT) && newValue === null) {
    const entry = live.get(key.slice(CHAT.length));
    if (entry?.wrote === shared.get(key)) shared.remove(key); // this tab's write has crossed the deletion
  }
  const isRoomMade = !key || (newValue === null && !key.startsWith(ANSWER));
  if (isRoomMade) keepUnsaved();
  catchUp();
});
addEventListener("pageshow", ({ persisted }) => persisted && catchUp()); // it got no events meanwhile

for (const id of own.names(CHAT)) {
  const waiting = chatIn(own.get(CHAT + id));
  if (!waiting) continue;
  entryOf(id).replica.merge(waiting);
  unsaved.add(id);
}
keepUnsaved();
