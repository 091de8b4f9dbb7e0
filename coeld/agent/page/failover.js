// Chooses the device that the page talks to, and decides when a stream is lost.
//
// When /status does not come, the page turns to another member. That alone ends no stream, since its
// device may only be busy. A silent stream ends when the swarm has declared its device dead, or when
// its keep-alives stay away.

import { currentUrl, get, getAt, Refusal, stream, useUrl } from "./api.js";
import { allowedUrls, fetchAt, HOME, namedMembers, nameMembers } from "./members.js";

const STATUS_MS = 4000;
const SEARCH_MS = 8000;
/** A stream may be silent this long, by the state of its device. Keep-alives come every 3 s. */
const SILENT_MS = { dead: 4000, alive: 20_000, uploading: 60_000 };

const streams = new Set();
/** This is the `node` section of the latest /status, which came from `statusUrl`. */
let swarm = null;
let statusUrl = "";
let connected = true;
let keyRefused = false;
let probingHome = false;

const memberOf = (node) => swarm?.members.find((one) => one.node === node);
const nameOf = (node) => memberOf(node)?.name || "The device";
export const deviceName = () => nameOf(swarm?.me);
export const survivors = () => namedMembers().filter(({ node }) => node !== swarm?.me);

/** The connection for an answer broke or fell silent. */
export class Lost extends Error {
  passing = true;

  constructor(device, why = "") {
    super(`${device} does not answer. ${why}`.trim());
    this.device = device;
  }
}

/** Why no other member has taken over. */
export function obstacle() {
  if (!survivors().length) return "No other member is known to have an open port.";
  if (keyRefused) return "The other members need a key of the swarm, which this page does not have.";
  return "This page has not reached another member.";
}

/** Get /status from the current device, or else from any other. `silent` is called in between. */
export async function statusFromAny(path, silent) {
  try {
    let url = currentUrl();
    let status = connected && await get(path, STATUS_MS).catch(silent);
    if (!status) {
      connected = false;
      [url, status] = await search(path);
      useUrl(url);
      connected = true;
    }
    swarm = status.node;
    statusUrl = url;
    nameMembers(swarm.members, url === HOME);
    if (url !== HOME) returnHome();
    return status;
  } finally {
    streams.forEach(check);
  }
}

/** Tells without the key whether a healthy coeld is there. */
async function isHealthy(url) {
  const signal = AbortSignal.timeout(STATUS_MS);
  return (await fetchAt(url, "healthz", { signal }).then((response) => response.json()).catch(() => null))?.ok === true;
}

function search(path) {
  keyRefused = false;
  return Promise.any(allowedUrls().map(async (url) => {
    if (url !== HOME && !(await isHealthy(url))) throw new Lost(url);
    try {
      return [url, await getAt(url, path, SEARCH_MS)];
    } catch (error) {
      keyRefused ||= error.needsKey;
      throw error;
    }
  })).catch(({ errors }) => Promise.reject(errors[0]));
}

/** The panel shows one device's requests, so the page stays where its answer runs. */
async function returnHome() {
  const answersHere = () => [...streams].some(({ url }) => url !== HOME);
  if (probingHome || answersHere()) return;
  probingHome = true;
  if (await isHealthy(HOME) && !answersHere()) useUrl(HOME);
  probingHome = false;
}

function check(one) {
  if (one.url === statusUrl) one.node ??= swarm.me;
  const dead = one.node && !["alive", "suspect"].includes(memberOf(one.node)?.status);
  const limitMs = SILENT_MS[dead ? "dead" : one.begun ? "alive" : "uploading"];
  if (performance.now() - one.heardAt > limitMs) one.control.abort();
}

/** Like `stream`, but it never hangs. Throws Refusal or Lost. */
export async function* watchedStream(path, body, signal) {
  if (!connected) throw new Lost(deviceName(), obstacle());
  const control = new AbortController(), abort = () => control.abort(), url = currentUrl();
  const one = { control, url, node: url === statusUrl ? swarm.me : null, heardAt: performance.now(), begun: false };
  signal.addEventListener("abort", abort);
  streams.add(one);
  try {
    for await (const chunk of stream(path, body, control.signal)) {
      Object.assign(one, { heardAt: performance.now(), begun: true });
      yield chunk;
    }
  } catch (error) {
    throw error instanceof Refusal ? error : new Lost(nameOf(one.node));
  } finally {
    abort();
    streams.delete(one);
    signal.removeEventListener("abort", abort);
  }
}
