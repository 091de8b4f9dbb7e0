// One tab's copy of a chat, which merges with the copies of other tabs.
//
// Tabs cannot lock the storage, so one may overwrite what another has just written. That loses nothing,
// because a merge keeps every message that no tab has removed, and the newer value of each setting.
// The page simply changes `chat`. What a merge needs is stored beside it, as `sync`:
//
//   ids       of the messages, in their order; a message without one is known by its place
//   removed   the ids of the messages that an edit or a new answer has replaced
//   versions  how often the title and each setting have changed
//   origin    tells a chat from one with the same id that was imported after its deletion

/** An answer has the time `writtenAt` while it runs, and loses it at its end. If the time is older
 * than this, its tab has died or sleeps. Keep-alives renew it every 3 s, also where timers are slowed. */
const WRITING_MS = 8000;

export const isBeingWritten = ({ writtenAt }) => Math.abs(Date.now() - writtenAt) < WRITING_MS;
export const newId = () => `${Date.now().toString(36)}${Math.random().toString(36).slice(2, 8)}`;

const fieldsOf = ({ id, at, messages, sync, ...fields }) => fields;
const progressOf = ({ writtenAt }) => writtenAt ?? Infinity;

/** The later of two states of a message. A growing answer stays the same object, and so keeps its nodes. */
function later(mine, theirs) {
  if (!mine) return theirs;
  if (progressOf(mine) === progressOf(theirs)) return mine.writtenAt || JSON.stringify(mine) === JSON.stringify(theirs) ? mine : theirs;
  if (progressOf(mine) > progressOf(theirs)) return mine;
  if (!isBeingWritten(mine)) return theirs;
  for (const name of Object.keys(mine)) delete mine[name];
  return Object.assign(mine, theirs);
}

export class Replica {
  #ids = new Map();
  #removed = new Set();
  #versions = {};
  #fields = {};
  #origin = newId();

  constructor(id) {
    this.chat = { id, at: 0, messages: [] };
  }

  toJSON() {
    this.#noteChanges();
    const ids = this.chat.messages.map((message) => this.#ids.get(message));
    return { ...this.chat, sync: { ids, removed: [...this.#removed], versions: this.#versions, origin: this.#origin } };
  }

  /** One answer alone, for `mergeAnswer`. */
  answer = (message) => ({ id: this.#ids.get(message), message });

  mergeAnswer({ id, message }) {
    const { messages } = this.chat, at = messages.findIndex((one) => this.#ids.get(one) === id);
    if (at < 0) return;
    this.#ids.delete(messages[at]);
    messages[at] = later(messages[at], message);
    this.#ids.set(messages[at], id);
  }

  /** Take in a stored copy. Returns whether that lacks something of this one. */
  merge(stored) {
    const { ids = [], removed = [], versions = {}, origin = "" } = stored.sync ?? {};
    this.#noteChanges();
    if (origin !== this.#origin) {
      [this.#ids, this.#removed, this.#versions, this.#origin, this.chat.messages] = [new Map(), new Set(), {}, origin, []];
    }
    this.chat.at = Math.max(this.chat.at, stored.at);
    removed.forEach((id) => this.#removed.add(id));
    const theirs = stored.messages.map((message, at) => [ids[at] ?? `${at}.${removed.length}`, message]);
    return [this.#removed.size > removed.length, this.#mergeFields(fieldsOf(stored), versions), this.#mergeMessages(theirs)].includes(true);
  }

  #noteChanges() {
    const present = new Set(this.chat.messages), fields = fieldsOf(this.chat);
    for (const [message, id] of this.#ids) {
      if (present.has(message)) continue;
      this.#removed.add(id);
      this.#ids.delete(message);
    }
    for (const message of present) if (!this.#ids.has(message)) this.#ids.set(message, newId());
    for (const name of Object.keys({ ...this.#fields, ...fields })) {
      if (fields[name] !== this.#fields[name]) this.#versions[name] = (this.#versions[name] ?? 0) + 1;
    }
    this.#fields = fields;
  }

  #mergeFields(fields, versions) {
    let isAhead = false;
    for (const name of Object.keys({ ...this.#fields, ...fields, ...versions })) {
      if ((this.#versions[name] ?? 0) > (versions[name] ?? 0)) {
        isAhead = true;
        continue;
      }
      this.#versions[name] = versions[name];
      if (name in fields) this.chat[name] = fields[name];
      else delete this.chat[name];
    }
    this.#fields = fieldsOf(this.chat);
    return isAhead;
  }

  /** The stored order holds. A question that it lacks goes to the end, and an answer after its question. */
  #mergeMessages(theirs) {
    const isKept = ([id]) => !this.#removed.has(id);
    const mine = new Map(this.chat.messages.map((message) => [this.#ids.get(message), message]).filter(isKept));
    let isAhead = theirs.some(([id, { writtenAt }]) => writtenAt && mine.has(id) && !mine.get(id).writtenAt);
    const merged = theirs.filter(isKept).map(([id, message]) => [id, later(mine.get(id), message)]);
    let before = -1;
    for (const [id, message] of mine) {
      let at = merged.findIndex(([other]) => other === id);
      if (at < 0) {
        at = message.role === "user" ? merged.length : before + 1;
        merged.splice(at, 0, [id, message]);
        isAhead = true;
      }
      before = at;
    }
    this.chat.messages = merged.map(([, message]) => message);
    this.#ids = new Map(merged.map(([id, message]) => [message, id]));
    return isAhead;
  }
}
