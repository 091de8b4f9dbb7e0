// Talking to the current device, with the key if there is one. failover.js chooses the device.

import { byId, prose } from "./dom.js";
import { fetchAt, HOME } from "./members.js";
import { shared } from "./stores.js";

const KEY = "coeld.key";
const OPENED_BY_KEY = ["invalid_api_key", "forbidden_host"];
const PASSING = ["starting", "not_covered", "overloaded", "engine_gone", "updating"];
const TIMEOUT_MS = 6000;
const KEY_CHARS_MAX = 256;

/** What the device refused, in its own words. */
export class Refusal extends Error {
  constructor(error, status) {
    super((typeof error === "string" ? error : error?.message) || `The device answered with status ${status}.`);
    this.code = error?.code;
    this.status = status;
    this.needsKey = OPENED_BY_KEY.includes(this.code);
    /** It may answer in a moment. */
    this.passing = PASSING.includes(this.code) || (!error && status >= 502); // from a proxy
  }
}

/** What to tell the user about a failed request. The browser's own words would not help. */
export const reasonOf = (error) => (error instanceof Refusal ? error.message : "The device did not answer. Try again.");

/** `fetch` throws if a header cannot carry the key. In this form, the device refuses it like any wrong key. */
const sendable = (text) => text.slice(0, KEY_CHARS_MAX).replace(/[^ -~]/g, "?");

let key = shared.get(KEY) ?? "";
let asking = null;
let linked = "";
let current = HOME;

export const currentUrl = () => current;

export function useUrl(url) {
  current = url;
}

function useKey(text) {
  key = text;
  shared.set(KEY, key); // without room, it is asked for again next time
}

/** Take the key out of a QR code's link. It replaces a stored key only once that is refused, so a
 * stranger's link cannot lock anybody out. */
function takeLinkedKey() {
  linked = location.hash.match(/^#key=([\w-]+)$/)?.[1] ?? "";
  if (!linked) return;
  history.replaceState(null, "", location.pathname + location.search);
  if (!key) useKey(linked);
  if (asking) byId("key-dialog").close();
}
takeLinkedKey();
addEventListener("hashchange", takeLinkedKey);

/** Ask for the key once, however many requests want it; true if one was entered. `why` is the
 * device's explanation, which says how to get a key. */
export function askForKey(why) {
  asking ??= new Promise((resolve) => {
    const dialog = byId("key-dialog"), input = byId("key");
    byId("key-why").replaceChildren(...prose(why));
    dialog.returnValue = "";
    dialog.addEventListener("close", () => {
      const entered = dialog.returnValue === "entered";
      if (entered) useKey(input.value.trim());
      input.value = "";
      asking = null;
      resolve(entered);
    }, { once: true });
    dialog.showModal();
  });
  return asking;
}

/** Only the page's own origin can make it ask for a key. The timeout leaves out the time for that. */
async function request(url, path, { timeoutMs, ...options }) {
  for (;;) {
    const sent = key;
    const headers = { ...options.headers, ...(sent && { Authorization: `Bearer ${sendable(sent)}` }) };
    const signal = timeoutMs ? AbortSignal.timeout(timeoutMs) : options.signal;
    const response = await fetchAt(url, path, { ...options, headers, signal });
    if (response.ok) return response;
    const refusal = new Refusal((await response.json().catch(() => null))?.error, response.status);
    if (!refusal.needsKey || url !== HOME) throw refusal;
    if (sent !== key) continue;
    if (linked && linked !== key) useKey(linked);
    else await askForKey(refusal.message);
    if (key !== sent) linked = "";
  }
}

export const getAt = async (url, path, timeoutMs = TIMEOUT_MS) => (await request(url, path, { timeoutMs })).json();
export const get = (path, timeoutMs) => getAt(current, path, timeoutMs);

export const send = (method, path, body, options) =>
  request(current, path, { method, headers: { "Content-Type": "application/json" }, body: JSON.stringify(body), ...options });

export const post = async (path, body, workMs = 0) =>
  (await send("POST", path, body, { timeoutMs: TIMEOUT_MS + Math.round(workMs) })).json();

/** The chunks of a streamed answer; null for a sign of life. Throws Refusal for an error of the device. */
export async function* stream(path, body, signal) {
  const response = await send("POST", path, { ...body, stream: true }, { signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) throw new Error("The stream ended before the answer.");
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
