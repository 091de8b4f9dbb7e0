// Where the page may send its key: to its own origin, and to members that the swarm has just named.
//
// The page's content security policy allows connections only to its own origin. For each member, the
// device serves an empty frame whose policy names that one address, and the page uses its `fetch`.

import { el } from "./dom.js";

/** After this long, DHCP may have given a member's address to a stranger. */
const NAMED_MS = 60_000;
export const HOME = new URL(".", location).href;

const frames = new Map();
let named = [];
let namedAt = 0;

const isLoopback = (url) => /^(127\.[\d.]+|localhost)$/.test(new URL(url).hostname);
/** A policy cannot name IPv6 addresses, and a page that came by HTTPS must not send its key without it. */
const isPlainHttp = (url) => /^http:\/\/[\w.:-]+\/$/.test(url);
const isFresh = () => Math.abs(Date.now() - namedAt) < NAMED_MS;

/** Take the members from a /status. Frames can be loaded only while the page's own origin answers. */
export function nameMembers(members, atHome) {
  named = members.filter(({ api_url: url }) => url?.startsWith("http://") && url !== HOME && (isLoopback(HOME) || !isLoopback(url)));
  namedAt = Date.now();
  if (!atHome || !isPlainHttp(HOME)) return;
  named.map((one) => one.api_url).filter((url) => isPlainHttp(url) && !frames.has(url)).forEach(loadFrame);
}

function loadFrame(url) {
  const frame = el("iframe", { hidden: true, src: `page/member?url=${encodeURIComponent(url)}`, load: () => {
    frame.ready = frame.contentDocument?.title === "coeld";
    if (frame.ready) return;
    frames.delete(url);
    frame.remove();
  } });
  frames.set(url, frame);
  document.body.append(frame);
}

/** The members with an open port, as last named. */
export const namedMembers = () => named;

export const allowedUrls = () =>
  [HOME, ...named.map((one) => one.api_url).filter((url) => isFresh() && frames.get(url)?.ready)];

/** Like `fetch`, for a path at one of `allowedUrls()`. */
export async function fetchAt(url, path, options) {
  if (!allowedUrls().includes(url)) throw new TypeError(`The swarm no longer names ${url}.`);
  return (url === HOME ? window : frames.get(url).contentWindow).fetch(url + path, options);
}
