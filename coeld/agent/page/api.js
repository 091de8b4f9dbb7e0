// Talking to the device that served this page, with its key if it has one.

import { byId } from "./dom.js";

const KEY = "coeld.key";
const OPENED_BY_KEY = ["invalid_api_key", "forbidden_host"];
const PASSING = ["starting", "not_covered", "overloaded", "engine_gone", "updating"];

/** What the device refused, in its own words. */
export class Refusal extends Error {
  constructor(error, status) {
    super((typeof error === "string" ? error : error?.message) || `The device answered with status ${status}.`);
    this.code = error?.code;
    /** It may answer in a moment. */
    this.passing = PASSING.includes(this.code);
  }
}

const kept = () => {
  try { return localStorage.getItem(KEY) || ""; } catch { return ""; }
};
let key = kept();
let asking = null;

/** Ask for the key once, however many requests want it. `why`: in the device's words. */
export function askForKey(why) {
  asking ??= new Promise((resolve) => {
    const dialog = byId("key-dialog");
    byId("key-why").textContent = why;
    dialog.addEventListener("close", () => {
      key = byId("key").value.trim();
      try { localStorage.setItem(KEY, key); } catch { /* it is asked for again next time */ }
      asking = null;
      resolve();
    }, { once: true });
    dialog.showModal();
  });
  return asking;
}

async function request(path, options = {}) {
  for (;;) {
    const sent = key;
    const headers = { ...options.headers, ...(sent && { Authorization: `Bearer ${sent}` }) };
    const response = await fetch(path, { ...options, headers });
    if (response.ok) return response;
    const refusal = new Refusal((await response.json().catch(() => null))?.error, response.status);
    if (!OPENED_BY_KEY.includes(refusal.code)) throw refusal;
    if (sent === key) await askForKey(refusal.message);
  }
}

export const get = async (path) => (await request(path)).json();

export const send = (method, path, body, signal) =>
  request(path, { method, headers: { "Content-Type": "application/json" }, body: JSON.stringify(body), signal });

/** The chunks of a streamed answer; null for a sign of life. Throws Refusal, also when it breaks half way. */
export async function* stream(path, body, signal) {
  const response = await send("POST", path, { ...body, stream: true }, signal);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) throw new Refusal({ message: "The device ended the answer in the middle." });
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      if (line.startsWith("data: [DONE]")) return;
      if (line.startsWith(":")) yield null;
      if (!line.startsWith("data: ")) continue;
      const chunk = JSON.parse(line.slice(6));
      if (chunk.error) throw new Refusal(chunk.error);
      yield chunk;
    }
  }
}
