// What /status tells, as the picture and the list of devices want it. No nodes here.

const COLOURS = 8;
const colours = new Map();

/** Each device keeps its colour as long as the page is open. */
function colourOf(node) {
  if (!colours.has(node)) colours.set(node, colours.size % COLOURS);
  return colours.get(node);
}

/** For each layer, how many of its experts each device has in `owners`. */
function experts(model, owners) {
  const layers = Array.from({ length: model?.layers ?? 0 }, () => new Map());
  for (const [node, runs] of Object.entries(owners)) {
    for (const [layer, , count] of runs) layers[layer]?.set(node, (layers[layer].get(node) ?? 0) + count);
  }
  return layers;
}

/** For each layer, the devices that compute it for this device's requests, with their shares; none while it loads. */
const workers = (layers, { model, routes }) =>
  experts(model, routes.primary).map((used, at) =>
    [...used.keys()].every((node) => layers[at].has(node))
      ? [...used].map(([node, count]) => ({ node, share: count / model.experts })) : []);

const computes = (group, node) => group.some((one) => one.node === node);

/** [0, 1, 2, 5] as "0–2, 5". */
export function ranges(numbers) {
  const runs = [];
  for (const number of numbers) {
    if (runs.at(-1)?.[1] === number - 1) runs.at(-1)[1] = number;
    else runs.push([number, number]);
  }
  return runs.map(([first, last]) => (first === last ? `${first}` : `${first}–${last}`)).join(", ");
}

/** The bytes of one model's weights that a device serves, from memory or from disk. */
function servedBytes({ model, members }, node) {
  const { serving, narrow } = members.find((member) => member.node === node) ?? {};
  if (!model || !serving) return 0;
  return model.trunk_bytes + narrow * model.narrow_lot_bytes + (serving - narrow) * model.lot_bytes;
}

function device(status, others, { node, name, state, coeld_version: release }, layers, groups, links) {
  const { me, members } = status.node;
  const member = members.find((one) => one.node === node) ?? {};
  const here = state !== "away" && state !== "incompatible";
  const otherBytes = others.reduce((sum, other) => sum + servedBytes(other.node, node), 0);
  const served = servedBytes(status.node, node) + otherBytes;
  const own = node === me ? status.sensors.heat?.celsius : 0;
  const path = status.network.paths.find((one) => one.node === node);
  const alone = status.node.routes.answering_alone?.includes(node);
  const where = (holds) => groups.flatMap((group, at) => (holds(group, at) ? [at] : []));
  return {
    node, name, state, release, here, mine: node === me, colour: colourOf(node),
    stateClass: `is-${state.replaceAll(" ", "-")}`,
    layers: where((group) => group.length === 1 && computes(group, node)),
    partial: where((group) => group.length > 1 && computes(group, node)),
    standby: where((group, at) => group.length && !computes(group, node) && layers[at].has(node)),
    share: alone ? 100 : Math.round((100 * groups.flat().reduce((sum, one) => sum + (one.node === node ? one.share : 0), 0)) / (groups.length || 1)),
    otherBytes,
    heldBytes: member.offload_bytes ? Math.min(served, member.memory_budget_bytes) : served,
    onDiskBytes: member.offload_bytes ? Math.max(0, served - member.memory_budget_bytes) : 0,
    offload: node === me ? status.engine.stats?.offload : null,
    budgetBytes: member.memory_budget_bytes,
    residentMb: member.readings?.resident_mb,
    load: member.cpu_load_percent,
    celsius: own || member.celsius || 0,
    alone,
    link: links.get(node),
    path,
    trouble: (here && path && (path.lost_cable ? "lost its cable link" : !path.address && "no direct link")) || "",
  };
}

/** The model with its speed and context, as `coeld status` words it. */
function modelLine({ node, engine }) {
  const { measured_us: measured, predicted_us: predicted } = engine.token ?? {};
  const about = [
    (measured || predicted) && `${(1e6 / (measured || predicted)).toFixed(1)} tok/s ${measured ? "measured" : "predicted"}`,
    engine.context_tokens && `context ${engine.context_tokens.toLocaleString("en")} tokens`,
  ];
  return node.model ? [node.model.name, about.filter(Boolean).join(", ")].filter(Boolean).join(": ") : "";
}

/** Everything that is shown of the swarm. `others` has the /status of each other open model. */
export function facts(status, others = []) {
  const { node, engine, bus } = status;
  const links = new Map((engine.links ?? []).map((link) => [link.node, { ...link, up: true }]));
  for (const { node: to, up } of bus.links) if (to) links.set(to, { ...links.get(to), up });
  const layers = experts(node.model, node.owners);
  const groups = workers(layers, node);
  const couldTakeOver = (held, at) =>
    [...held].find(([one, count]) => count >= node.model.experts && !computes(groups[at], one))?.[0] ?? null;
  return {
    model: modelLine(status),
    groups,
    spare: layers.map(couldTakeOver),
    devices: status.devices.map((one) => device(status, others, one, layers, groups, links)),
    layout: node.routes.next ? `preparing ${node.routes.next}` : node.routes.summary ?? "",
    requests: status.requests ?? [],
    running: engine.stats?.requests ?? 0,
    tokensPerS: engine.token?.measured_us ? 1e6 / engine.token.measured_us : 0,
    tokenUs: engine.token?.measured_us || engine.stats?.token_us || engine.token?.predicted_us || 0,
  };
}
