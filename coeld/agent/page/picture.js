// The swarm as a picture. The ring is the model, a piece for each layer in the colours of the devices
// that compute it; a thin ring inside shows who could take over. Devices stand around it, next to what
// they do, and while an answer runs, its tokens' way lights up piece by piece.

import { byId, svg } from "./dom.js";

const X = 220, Y = 200, RING = 92, RING_WIDTH = 18, AWAY = 156;
const LAP_MS = [700, 4000];
const NAME_LETTERS = 14, CENTRED_LETTERS = 7;
/** A device in one of these states shows this text in place of its share. */
const STATE_TEXTS = { paused: "paused", failing: "failing", silent: "silent", away: "away", incompatible: "≠" };

const point = (turn, radius) => [X + radius * Math.sin(turn * 2 * Math.PI), Y - radius * Math.cos(turn * 2 * Math.PI)];
const at = (turn, radius) => point(turn, radius).map((value) => value.toFixed(1)).join(" ");

/** Cut a long name in the middle, because names often differ only at their ends. */
function short(name) {
  const letters = [...name], half = NAME_LETTERS / 2;
  return letters.length > NAME_LETTERS ? [...letters.slice(0, half), "…", ...letters.slice(1 - half)].join("") : name;
}

function arc(from, to, radius) {
  const large = to - from > 0.5 ? 1 : 0;
  return `M${at(from, radius)}A${radius} ${radius} 0 ${large} 1 ${at(to, radius)}`;
}

/** Where on the ring, 0 to 1, a device has most to do. */
function middle(groups, node) {
  let x = 0, y = 0;
  groups.forEach((group, layer) => {
    const turn = ((layer + 0.5) / groups.length) * 2 * Math.PI;
    if (group.some((one) => one.node === node)) (x += Math.sin(turn)), (y += Math.cos(turn));
  });
  return Math.hypot(x, y) > 1e-6 ? (Math.atan2(x, y) / (2 * Math.PI) + 1) % 1 : null;
}

/** Devices evenly around the ring, each as near as can be to what it does. */
function places({ devices, groups }) {
  const wanted = devices.map(({ node }, index) => [node, middle(groups, node) ?? (index + 0.5) / devices.length]);
  wanted.sort((one, other) => one[1] - other[1]);
  let x = 0, y = 0;
  wanted.forEach(([, turn], index) => {
    const off = (turn - index / wanted.length) * 2 * Math.PI;
    (x += Math.sin(off)), (y += Math.cos(off));
  });
  const turned = Math.atan2(x, y) / (2 * Math.PI);
  return new Map(wanted.map(([node], index) => [node, index / wanted.length + turned]));
}

/** The runs of consecutive layers that each device computes. */
function runsOf(groups) {
  const runs = [];
  groups.forEach((group, layer) => {
    for (const { node } of group) {
      const run = runs.findLast(({ owner }) => owner === node);
      if (run?.end === layer) run.end++;
      else runs.push({ owner: node, from: layer, end: layer + 1 });
    }
  });
  return runs;
}

/** One layer: a band for each device that computes it, as wide as its share. */
function bands(group, layer, from, to, colour) {
  let inner = RING - RING_WIDTH / 2;
  return (group.length ? group : [{ share: 1 }]).map(({ node, share }) => {
    const width = RING_WIDTH * share;
    const band = svg("path", { d: arc(from, to, inner + width / 2), class: `layer ${colour(node)}`, "data-layer": layer },
      svg("title", {}, `layer ${layer}`));
    band.style.setProperty("--width", `${width}px`);
    inner += width;
    return band;
  });
}

function ring({ groups, spare }, colour) {
  const count = groups.length, gap = count > 1 ? Math.min(0.003, 0.15 / count) : 0;
  return groups.flatMap((group, layer) => {
    const from = layer / count + gap, to = Math.min((layer + 1) / count - gap, from + 0.9999);
    return [
      ...bands(group, layer, from, to, colour),
      spare[layer] && svg("path", { d: arc(from, to, RING - 16), class: `spare ${colour(spare[layer])}` },
        svg("title", {}, `standby copy of layer ${layer}`)),
    ];
  });
}

/** Lines from what a device runs to the device: out of the ring, around it on a track of its own, and out. */
function spokes({ groups, devices }, where, colour) {
  const tracks = new Map(devices.map(({ node }, index) => [node, RING + 19 + 6 * (index % 3)]));
  return runsOf(groups).filter(({ owner }) => where.has(owner)).map(({ owner, from, end }) => {
    const track = tracks.get(owner), to = where.get(owner);
    let turn = (from + end) / 2 / groups.length - to;
    turn -= Math.round(turn);
    const width = (end - from) / 2 / groups.length;
    const start = Math.abs(turn) <= width ? to : to + turn;  // straight out, where it stands beside the device
    const around = `A${track} ${track} 0 0 ${turn > 0 ? 0 : 1} ${at(to, track)}`;
    const path = `M${at(start, RING + 10)}L${at(start, track)}${around}L${at(to, AWAY)}`;
    return svg("path", { d: path, class: `spoke ${colour(owner)}`, "data-node": owner });
  });
}

/** A long name beside the ring begins at the bubble's inner edge, so that it grows away from the ring. */
function nameLabel(name, [x, y], size) {
  const side = name.length > CENTRED_LETTERS && Math.abs(x - X) > RING ? Math.sign(x - X) : 0;
  const anchor = side > 0 ? "from-start" : side < 0 ? "from-end" : "";
  return svg("text", { class: `name ${anchor}`, x: -side * size, y: y < Y ? -size - 8 : size + 16 }, short(name));
}

function bubble(device, turn, size) {
  const [x, y] = point(turn, AWAY);
  const { name, state, here, share, celsius } = device;
  const hasHeat = here && celsius > 0;
  const marks = [device.stateClass, celsius >= 75 && "hot", device.trouble && "troubled"].filter(Boolean).join(" ");
  const node = svg("g", { class: `device c${device.colour} ${marks}`, "data-node": device.node },
    svg("title", {}, `${name}: ${state}`),
    svg("circle", { r: size, class: "body" }),
    here && share > 0 && svg("circle", {
      r: size, class: "share", pathLength: 100, "stroke-dasharray": `${share} 100`, transform: "rotate(-90)",
    }),
    size > 15 && svg("text", { class: "figure", y: hasHeat ? 0 : 5 }, STATE_TEXTS[state] ?? (share ? `${share}%` : "–")),
    size > 15 && hasHeat && svg("text", { class: "heat", y: 13 }, `${celsius}°`),
    size > 10 && nameLabel(name, [x, y], size));
  node.style.transform = `translate(${x.toFixed(1)}px, ${y.toFixed(1)}px)`;
  return node;
}

const still = matchMedia("(prefers-reduced-motion: reduce)");
let swarm = { groups: [] };
let drawn = "";
let frame = 0;
let lit = -1;

/** Draw the swarm; nothing happens if it looks as it did. */
export function draw(now) {
  swarm = now;
  const looks = JSON.stringify([now.devices, now.groups, now.spare]);
  if (looks === drawn) return;
  drawn = looks;
  const colours = new Map(now.devices.map(({ node, colour }) => [node, `c${colour}`]));
  const colour = (node) => colours.get(node) ?? "nobody";
  const where = places(now);
  const size = now.devices.length <= 7 ? 27 : now.devices.length <= 14 ? 16 : 7;
  byId("ring").replaceChildren(
    ...(now.groups.length ? [] : [svg("circle", { cx: X, cy: Y, r: RING, class: "empty" })]),
    ...spokes(now, where, colour), ...ring(now, colour).filter(Boolean),
    ...now.devices.map((device) => bubble(device, where.get(device.node), size)));
  light(lit);
}

/** Let tokens travel, a lap for each, though never too quick for the eye; or let them rest. */
export function travel(on) {
  on &&= !still.matches;
  if (on === frame > 0) return;
  cancelAnimationFrame(frame);
  frame = on ? requestAnimationFrame(step) : 0;
  if (!on) light(-1);
}

function step(now) {
  const lap = Math.min(LAP_MS[1], Math.max(LAP_MS[0], swarm.tokenUs / 1000));
  const layer = Math.floor(((now % lap) / lap) * swarm.groups.length);
  if (layer !== lit) light(layer, lit);
  frame = requestAnimationFrame(step);
}

/** The token has come from one layer to another, through all between them; -1: it is nowhere. */
function light(layer, from = layer) {
  lit = layer;
  const count = swarm.groups.length;
  const passed = (layer - from + count) % count || 1;
  for (const node of byId("ring").children) {
    const { layer: number, node: device } = node.dataset;
    const here = number ? (layer - number + count) % count < passed
      : Boolean(swarm.groups[layer]?.some((one) => one.node === device));
    node.classList.toggle("lit", layer >= 0 && here);
  }
}
