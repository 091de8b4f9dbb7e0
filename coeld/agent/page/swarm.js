// The panel beside the chat: looks at /status now and then and shows the swarm, in a picture and in words.

import { get } from "./api.js";
import { byId, copyButton, el } from "./dom.js";
import { facts, ranges } from "./facts.js";
import { draw, travel } from "./picture.js";

const LOOK_MS = { busy: 1000, quiet: 3000 };
const mb = (bytes) => Math.round(bytes / 1e6).toLocaleString("en");

let busyHere = false;
let timer = 0;
let before = null;

/** This page waits for an answer, or does not any more. */
export function setBusy(busy) {
  if (busy !== busyHere) {
    busyHere = busy;
    look();
  }
}

/** Look now, and from then on again and again while somebody sees the page. */
export async function look() {
  clearTimeout(timer);
  let swarm = null;
  if (!document.hidden) {
    try {
      const status = await get(`status?model=${encodeURIComponent(byId("model").value)}`);
      swarm = facts(status);
      show(swarm, speed(status));
    } catch (error) {
      lost(error);
    }
  }
  clearTimeout(timer);
  timer = setTimeout(look, busyHere || swarm?.running ? LOOK_MS.busy : LOOK_MS.quiet);
}

/** Tokens a second of all answers of this device, since the last look. */
function speed(status) {
  const now = { at: performance.now(), pid: status.engine.pid, tokens: status.engine.stats.asked?.tokens ?? 0 };
  const then = before;
  before = now;
  return then?.pid === now.pid ? ((now.tokens - then.tokens) * 1000) / (now.at - then.at) : 0;
}

function show(swarm, tokensPerS) {
  const active = busyHere || swarm.running > 0;
  draw(swarm);
  travel(active && swarm.way.length > 0);
  const alive = swarm.devices.filter(({ here }) => here).length;
  byId("speed").textContent = tokensPerS ? tokensPerS.toFixed(tokensPerS < 10 ? 1 : 0) : `${alive}`;
  byId("unit").textContent = tokensPerS ? "tokens a second" : alive === 1 ? "device" : "devices";
  renew("summary", summary(swarm), (text) => [text]);
  const first = swarm.trouble.find((one) => one.first);
  document.body.classList.toggle("no-model", Boolean(first));
  renew("first-step", first ?? null, (one) => (one ? trouble(one) : []));
  const others = swarm.trouble.filter((one) => one !== first);
  renew("troubles", others, (all) => all.map((one) => el("li", {}, trouble(one))));
  renew("devices", swarm.devices, (all) => all.map(device));
  byId("show-swarm").dataset.state = swarm.way.length && !swarm.way.includes(null) ? "well" : "ill";
}

/** Fill a part of the page if it changes: what somebody reads, selects or hears stays. */
function renew(id, told, nodes) {
  const place = byId(id), text = JSON.stringify(told);
  if (place.told !== text) place.replaceChildren(...nodes(told));
  place.told = text;
}

function lost(error) {
  travel(false);
  byId("show-swarm").dataset.state = "ill";
  const text = error.code ? error.message : "The device does not answer. This page goes on trying.";
  renew("summary", text, () => [text]);
}

function summary({ model, way, spare, layout }) {
  if (!model) return "";
  const missing = way.filter((owner) => !owner).length;
  const twice = spare.filter(Boolean).length;
  const layers = `${way.length} layers of ${model}`;
  const parts = [missing ? `${missing} of ${layers} are not served now` : `All ${layers} are served`];
  if (twice && !missing) parts.push(`${twice === way.length ? "each" : twice} by more than one device`);
  return `${parts.join(", ")}.${layout && ` ${layout[0].toUpperCase()}${layout.slice(1)}.`}`;
}

const trouble = ({ what, advice = "", command }) => [
  el("strong", {}, what), " ", advice,
  ...(command ? [el("span", { class: "command" }, el("code", {}, command), copyButton(() => command))] : []),
];

const STATES = { suspect: "does not answer", dead: "gone", left: "has left" };

const diskTraffic = (offload) => (offload?.hit_rate == null ? [] : [
  `${Math.round(100 * offload.hit_rate)} % hits`,
  `${mb(offload.token_read_bytes)} MB read and ${Math.round(offload.token_wait_us / 1000)} ms of disk wait per token`,
]);

function device(one) {
  const { layers, partial, heldBytes, budgetBytes, onDiskBytes, offload, load, celsius, link } = one;
  const lines = [
    [layers.length && `layers ${ranges(layers)}`, partial.length && `parts of ${ranges(partial)}`],
    [`${mb(heldBytes)} of ${mb(budgetBytes)} MB`, `${load} % busy`, celsius && `${celsius} °C`],
    [onDiskBytes && `${mb(onDiskBytes)} MB more on disk`, ...diskTraffic(offload)],
    link?.up === false ? ["link down"]
      : [link?.rtt_us && `${(link.rtt_us / 1000).toFixed(2)} ms away`, link?.mb_per_s && `${link.mb_per_s} MB/s`],
  ].map((parts) => parts.filter(Boolean).join(" · ")).filter(Boolean);
  return el("li", { class: `c${one.colour} ${one.state}` },
    el("strong", {}, one.name), el("small", {}, STATES[one.state] ?? (one.mine && "this device")),
    one.here && lines.map((line) => el("span", {}, line)),
    one.here && el("meter", { min: 0, max: budgetBytes || 1, value: heldBytes, "aria-label": "memory in use" }));
}
