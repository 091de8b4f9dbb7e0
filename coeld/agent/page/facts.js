// What /status tells, as the picture and the list of devices want it. No nodes here.

const COLOURS = 8;
const colours = new Map();

/** Each device keeps its colour as long as the page is open. */
function colourOf(node) {
  if (!colours.has(node)) colours.set(node, colours.size % COLOURS);
  return colours.get(node);
}

/** For each layer, the devices that hold all of it, and those that hold some. */
function holders(status) {
  const { model, owners } = status.node;
  const layers = Array.from({ length: model?.layers ?? 0 }, () => ({ whole: [], part: [] }));
  for (const [node, runs] of Object.entries(owners)) {
    const held = new Map();
    for (const [layer, , count] of runs) held.set(layer, (held.get(layer) ?? 0) + count);
    for (const [layer, count] of held) layers[layer]?.[count >= model.experts ? "whole" : "part"].push(node);
  }
  return layers;
}

/** The device that computes or leads each layer of this device's requests; null while it loads. */
function wayThrough(layers, { me, routes }) {
  return layers.map(({ whole, part }, at) => {
    const devices = routes.stages?.find(({ first, stop }) => first <= at && at < stop)?.devices ?? [];
    if (!devices.every((node) => whole.includes(node) || part.includes(node))) return null;
    return devices.includes(me) ? me : devices[0] ?? null;
  });
}

/** [0, 1, 2, 5] as "0–2, 5". */
export function ranges(numbers) {
  const runs = [];
  for (const number of numbers) {
    if (runs.at(-1)?.[1] === number - 1) runs.at(-1)[1] = number;
    else runs.push([number, number]);
  }
  return runs.map(([first, last]) => (first === last ? `${first}` : `${first}–${last}`)).join(", ");
}

function device(status, member, layers, links) {
  const { me, model, members } = status.node;
  const { node, name, narrow, serving } = member;
  const here = member.status === "alive" || member.status === "suspect";
  const twin = !name || members.filter((other) => other.name === name).length > 1;
  const lots = model ? narrow * model.narrow_lot_bytes + (serving - narrow) * model.lot_bytes : 0;
  const served = serving ? model.trunk_bytes + lots : 0;
  const own = node === me ? status.sensors.heat?.celsius : 0;
  return {
    node, here, mine: node === me, state: member.status, colour: colourOf(node),
    name: twin ? `${name} ${node.slice(0, 6)}`.trim() : name,
    layers: layers.flatMap(({ whole }, at) => (whole.includes(node) ? [at] : [])),
    partial: layers.flatMap(({ part }, at) => (part.includes(node) ? [at] : [])),
    heldBytes: member.offload_bytes ? Math.min(served, member.memory_budget_bytes) : served,
    onDiskBytes: member.offload_bytes ? Math.max(0, served - member.memory_budget_bytes) : 0,
    offload: node === me ? status.engine.stats?.offload : null,
    budgetBytes: member.memory_budget_bytes,
    load: member.cpu_load_percent,
    celsius: own || member.celsius || 0,
    link: links.get(node),
  };
}

/** Everything that is shown of the swarm. */
export function facts(status) {
  const { node, engine, bus } = status;
  const links = new Map((engine.links ?? []).map((link) => [link.node, { ...link, up: true }]));
  for (const { node: to, up } of bus.links) if (to) links.set(to, { ...links.get(to), up });
  const layers = holders(status);
  const way = wayThrough(layers, node);
  return {
    model: node.model?.name ?? "",
    way,
    spare: layers.map(({ whole }, at) => whole.find((one) => one !== way[at]) ?? null),
    devices: node.members.map((member) => device(status, member, layers, links)),
    group: node.routes.group ?? [],
    layout: node.routes.next ? `preparing ${node.routes.next}` : node.routes.summary ?? "",
    running: engine.stats?.requests ?? 0,
    tokenUs: engine.stats?.token_us || engine.token?.predicted_us || 0,
    trouble: troubles(status),
  };
}

/** What is wrong, and what to do. `first`: before anything can be asked. */
function troubles({ node, engine, weights, agent, advice }) {
  const found = advice.map((one) => ({ what: `${one.name}: ${one.found}`, advice: one.advice }));
  if (node.model) return found;
  const others = found.filter(({ what }) => !/^(engine|swarm):/.test(what));
  const first = weights.fetching ? { what: "The model is on its way.", advice: `Fetching ${weights.fetching}.` }
    : /^no model .* is installed/.test(engine.trouble) ? install(agent.store_dir)
    : { what: "Not ready yet.", advice: engine.trouble };
  return [{ first: true, ...first }, ...others];
}

const install = (store) => ({
  what: "This swarm has no model yet.",
  advice:
    "Install one on this device. It answers as soon as the model is there, and other devices fetch it from here.",
  command: `coeld model add smollm2-135m-instruct --store ${/[^\w./~-]/.test(store) ? `'${store}'` : store}`,
});
