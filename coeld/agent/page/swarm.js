// The panel beside the chat: looks at /status now and then and shows the swarm, in a picture and in words.

import { currentUrl, get, Refusal } from "./api.js";
import { byId, el, phone, progressBar, prose, renew } from "./dom.js";
import { facts, ranges } from "./facts.js";
import { deviceName, obstacle, statusFromAny, survivors } from "./failover.js";
import { HOME } from "./members.js";
import { draw, travel } from "./picture.js";
import { timeLeft, verdictNodes } from "./verdict.js";

const LOOK_MS = { busy: 1000, quiet: 3000 };
const REQUESTS_SHOWN = 4;
const count = (number) => number.toLocaleString("en");
const mb = (bytes) => count(Math.round(bytes / 1e6));

/** A device keeps its row, so that the row stays folded or unfolded, and keeps the focus. */
const rows = new Map();
let busyHere = false;
let timer = 0;
let failures = 0;
let looking = false;

/** This page waits for an answer, or does not any more. */
export function setBusy(busy) {
  if (busy !== busyHere) {
    busyHere = busy;
    look();
  }
}

const statusPath = (model) => `status?model=${encodeURIComponent(model)}`;

/** /status describes one model, but all open ones take memory. */
async function otherModels({ models, node }) {
  const open = models.filter(({ name, kind, state }) => kind === "chat" && state !== "closed" && name !== node.model?.name);
  const found = await Promise.all(open.map(({ name }) => get(statusPath(name), LOOK_MS.quiet).catch(() => null)));
  return found.filter((status, at) => status?.node.model?.name === open[at].name);
}

/** Look now, and from then on again and again while somebody sees the page. A hidden page goes on
 * while it has an answer running or uses another member, since both need fresh addresses. */
export async function look() {
  if (looking) return;
  looking = true;
  clearTimeout(timer);
  let swarm = null, starting = false;
  if (!document.hidden || busyHere || currentUrl() !== HOME) {
    try {
      const status = await statusFromAny(statusPath(byId("model").value), showStale);
      swarm = facts(status, await otherModels(status));
      show(swarm);
      showVerdict(status.verdict, status.advice);
      byId("origin-lost").hidden = currentUrl() === HOME;
      document.body.classList.toggle("no-model", !status.models.some(({ kind }) => kind === "chat"));
      failures = 0;
      starting = status.verdict.state === "starting";
    } catch (error) {
      if (++failures > 1) lost(error); // one request may fail while the device joins or founds a swarm
    }
  }
  looking = false;
  timer = setTimeout(look, busyHere || starting || failures || swarm?.running || swarm?.requests.length ? LOOK_MS.busy : LOOK_MS.quiet);
}

function show(swarm) {
  const active = busyHere || swarm.running > 0;
  document.body.classList.remove("stale");
  draw(swarm);
  travel(active && swarm.groups.length > 0);
  const alive = swarm.devices.filter(({ here }) => here).length, all = swarm.devices.length;
  const tokensPerS = swarm.requests.some(({ state }) => state === "decode") ? swarm.tokensPerS : 0;
  byId("speed").textContent = tokensPerS ? tokensPerS.toFixed(tokensPerS < 10 ? 1 : 0) : `${alive}`;
  byId("unit").textContent = tokensPerS ? "tokens a second" : alive < all ? `of ${all} devices` : all === 1 ? "device" : "devices";
  renew("summary", swarm.model, (text) => [text]);
  byId("summary").title = swarm.layout;
  renew("requests", swarm.requests, requests);
  renew("devices", swarm.devices, (devices) => {
    const releases = new Set(devices.map(({ release }) => release).filter(Boolean));
    return devices.map((one) => device(one, releases.size > 1));
  });
}

/** What this device is working on, whoever has asked. */
function requests(all) {
  const running = all.filter(({ state }) => state !== "waiting").slice(0, REQUESTS_SHOWN);
  const more = all.length - running.length;
  return [...running.map(request), more && `${more} ${running.length ? "more" : "waiting"}`]
    .filter(Boolean).map((one) => el("li", {}, one));
}

function request({ state, texts, prompt_tokens: total, processed_tokens: done, generated_tokens: generated, remaining_s: leftS }) {
  if (state === "embedding") return `Reading ${count(texts)} ${texts === 1 ? "text" : "texts"} to embed or rank`;
  if (state === "decode") return `Answering: ${count(generated)} tokens so far`;
  const words = [`Reading the prompt: ${count(done)} of ${count(total)} tokens`, timeLeft(leftS)];
  return progressBar(done / total, words.filter(Boolean).join(", "));
}

/** A ready swarm says so in the panel. Any other verdict stands above the chat, where a phone shows it too. */
export function showVerdict(verdict, findings = []) {
  const ready = verdict.state === "ready";
  document.body.dataset.state = verdict.state;
  byId("verdict").hidden = ready;
  renew("verdict", ready ? null : verdict, (one) => (one ? verdictNodes(one, phone.matches && one.state === "degraded") : []));
  renew("ready", ready ? verdict : null, (one) => (one ? verdictNodes(one) : []));
  const further = findings.filter(({ name }) => name !== "swarm" && name !== "device"); // the verdict covers those
  renew("troubles", further, (all) =>
    all.map(({ name, found, advice }) => el("li", {}, el("strong", {}, `${name}: ${found}`), prose(advice))));
}

/** Grey the panel, and remove all figures that would pass for live ones. */
function showStale(error) {
  travel(false);
  document.body.classList.add("stale");
  byId("speed").textContent = "?";
  byId("unit").textContent = "no answer";
  if (error.name === "TimeoutError") lost(error);
}

function lost(error) {
  const refused = error instanceof Refusal && error.code;
  const summary = refused ? error.message : `${deviceName()} does not answer.`;
  byId("origin-lost").hidden = Boolean(refused); // of all refusals, `statusFromAny` passes on the origin's
  const links = survivors().map(({ name, api_url: url }) => ({ name, url }));
  showVerdict({ state: "unavailable", summary, advice: `${obstacle()} The page keeps trying.`, links });
}

const LINKS = { cable: "cable", wifi: "Wi-Fi", tunnel: "virtual" };

const linkKind = (path) => path?.address && (path.adapter === "lo" ? "local" : `${LINKS[path.kind]} ${path.adapter}`);

const diskTraffic = (offload) => (offload?.hit_rate == null ? [] : [
  `${Math.round(100 * offload.hit_rate)} % hits`,
  `${mb(offload.token_read_bytes)} MB read and ${Math.round(offload.token_wait_us / 1000)} ms of disk wait per token`,
]);

function device(one, showsRelease) {
  const { layers, partial, standby, heldBytes, otherBytes, budgetBytes, onDiskBytes, offload, load, celsius, link, path } = one;
  const lines = [
    [layers.length && `layers ${ranges(layers)}`, partial.length && `a share of layers ${ranges(partial)}`],
    [one.alone ? "answers alone" : standby.length && `standby copies of layers ${ranges(standby)}`],
    [`${mb(heldBytes)} of ${mb(budgetBytes)} MB for weights`, one.residentMb && `${count(one.residentMb)} MB resident`],
    [`CPU ${load} %`, celsius && `${celsius} °C`],
    [otherBytes && `other open models take ${mb(otherBytes)} MB`],
    [onDiskBytes && `${mb(onDiskBytes)} MB more on disk`, ...diskTraffic(offload)],
    link?.up === false ? ["link down"]
      : [linkKind(path), link?.rtt_us && `${(link.rtt_us / 1000).toFixed(2)} ms`, link?.mb_per_s && `${link.mb_per_s} MB/s`],
    [showsRelease && one.release && `coeld ${one.release}`],
  ].map((parts) => parts.filter(Boolean).join(" · ")).filter(Boolean);
  const facts = [one.state, one.here && one.share && `${one.share} %`, one.mine && "this device", one.trouble];
  const title = [el("strong", {}, one.name), el("small", {}, facts.filter(Boolean).join(" · "))];
  const item = rows.get(one.node) ?? el("li", { "data-key": one.node });
  rows.set(one.node, item);
  item.details ??= el("details", { open: !phone.matches }, el("summary", { class: "title" }));
  item.className = `c${one.colour} ${one.stateClass} ${one.trouble && "troubled"}`;
  const [summary, ...oldLines] = item.details.children;
  summary.replaceChildren(...title);
  oldLines.forEach((line) => line.remove());
  summary.after(...lines.map((line) => el("span", {}, line)));
  if (!one.here) item.replaceChildren(el("div", { class: "title" }, title));
  else if (item.firstChild !== item.details) item.replaceChildren(item.details);
  return item;
}
