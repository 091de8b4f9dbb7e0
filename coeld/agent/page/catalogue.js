// The dialog of models: what is installed, what could be, whether it fits and how fast it would be.

import { askForKey, get, reasonOf, Refusal, send } from "./api.js";
import { byId, el, keepingFocus, prose } from "./dom.js";

const LOOK_MS = 1000;
const PREDICT_MS = 120_000;
const STAGES = { downloading: "Downloading", verifying: "Verifying", measuring: "Measuring", importing: "Converting" };
const dialog = byId("catalogue");

let catalogue = null;
let fits = null;
let predicted = Promise.resolve();
/** The last prediction failed for a reason that passes. */
let predictsAgain = false;
let checking = "";
let timer = 0;
let changed = () => {};
/** Each of these clears when its own kind of request succeeds. */
const complaints = { list: "", action: "", prediction: "" };

const size = (bytes) => (bytes >= 1e9 ? `${(bytes / 1e9).toFixed(1)} GB` : `${Math.ceil(bytes / 1e6)} MB`);
const pace = (speed) => (speed ? `, about ${speed.toFixed(speed < 10 ? 1 : 0)} tokens a second predicted` : "");
const names = () => catalogue?.installed.map(({ name }) => name).join();

/** `listener` is called when a model was installed or removed. */
export function onChange(listener) {
  changed = listener;
}

export function openCatalogue() {
  complain({ list: "", action: "", prediction: "" });
  dialog.showModal();
  look();
  predicted = predict();
}

function complain(changes) {
  const text = Object.values(Object.assign(complaints, changes)).find(Boolean) ?? "", place = byId("catalogue-error");
  if (place.textContent !== text) place.textContent = text;
  place.hidden = !text;
}

async function look() {
  const before = names();
  try {
    catalogue = await get("catalogue");
    complain({ list: "" });
    draw();
  } catch (error) {
    complain({ list: error instanceof Refusal ? error.message : "The device does not answer. The page keeps trying." });
  }
  const hasChanged = before !== undefined && before !== names();
  if (hasChanged) changed();
  if (hasChanged || (predictsAgain && !complaints.list)) predicted = predict();
  clearTimeout(timer);
  if (dialog.open) timer = setTimeout(look, LOOK_MS);
}

/** Takes the device some seconds, so the list is shown without waiting for it. */
async function predict() {
  predictsAgain = false;
  try {
    fits = await get("catalogue/fits", PREDICT_MS);
    complain({ prediction: "" });
  } catch (error) {
    predictsAgain = !(error instanceof Refusal) || error.passing;
    if (predictsAgain) return;
    fits = {};
    complain({ prediction: `Speeds cannot be predicted: ${error.message}` });
  }
  if (catalogue) draw();
}

async function act(method, path, body) {
  complain({ action: "" });
  await send(method, path, body).catch((error) => complain({ action: reasonOf(error) }));
  look();
}

/** A click may come before the prediction, and then waits for it. */
async function install(name) {
  const model = catalogue.available.find((one) => one.name === name);
  checking = name;
  draw();
  await predicted;
  checking = "";
  const fit = fitOf(model);
  const question = `${name} does not fit this swarm. ${fit?.text}. Download ${size(model.download_bytes)} anyway?`;
  if (fit?.bad && !confirm(question)) draw();
  else pull(name);
}

const pull = (model) => act("POST", "api/pull", { model, background: true });
const discard = (model) => act("DELETE", "api/delete", { model });
const remove = (model) => confirm(`Remove ${model} from all devices?`) && discard(model);

const aliasText = ({ targets: [first, ...fallbacks], answering }) => (fallbacks.length
  ? `Uses ${first}, and falls back to ${fallbacks.join(", then ")}. ${answering} answers now.`
  : `Another name for ${first}`);

const draw = () => keepingFocus(dialog, drawLists);

function drawLists() {
  byId("catalogue-locked").hidden = catalogue.may_manage;
  const { installation, installed, available, aliases = [] } = catalogue;
  const defaultIsAlias = aliases.some((alias) => alias.default);
  fill("installed", installed.flatMap((model) => [
    { ...model, installed: true, default: model.default && !defaultIsAlias },
    ...aliases.filter(({ answering }) => answering === model.name)
      .map((alias) => ({ ...alias, kind: "alias", description: aliasText(alias), installed: true })),
  ]));
  const listed = [...installed, ...available].some(({ name }) => name === installation?.name);
  const other = !listed && (installation?.running || installation?.error) ? [{ name: installation.name }] : [];
  fill("available", [...other, ...available]);
}

/** Rows are replaced only when they change, so that buttons keep the focus and clicks are not lost. */
function fill(id, models) {
  const list = byId(id), { installation, may_manage: mayManage } = catalogue;
  models.forEach((model, at) => {
    const job = installation?.name === model.name && !model.installed ? installation : null;
    const shown = { model, fit: fitOf(model), smaller: smallerOf(model), mayManage, busy: installation?.running || checking, running: job?.running, error: job?.error };
    const key = JSON.stringify(shown), old = list.children[at];
    if (old?.key !== key) {
      const fresh = Object.assign(row(shown), { key });
      if (old) old.replaceWith(fresh);
      else list.append(fresh);
    }
    list.children[at].querySelector(".stages").replaceChildren(...(job?.running ? progress(job) : []));
  });
  while (list.children.length > models.length) list.lastChild.remove();
  list.previousElementSibling.hidden = !models.length;
}

function fitOf({ name, kind }) {
  if (!kind || kind === "alias") return null;
  if (!fits || checking === name) return { text: "Checking whether it fits…" };
  const fit = fits[name];
  if (!fit) return null;
  if (!fit.fits && !fit.offloading) return { text: `Needs ${size(fit.missing_bytes)} more memory`, bad: true };
  const how = fit.offloading ? "Runs from disk" : fit.requantized ? "Fits partly in 4 bits" : "Fits";
  return { text: how + pace(fit.tokens_per_s) };
}

/** Offers the largest published file that fits in memory, if the default one does not. */
function smallerOf({ name, kind }) {
  const file = kind === "chat" && fits?.[name]?.smaller;
  if (!file) return null;
  const type = file.name.split(":")[1] ?? file.name;
  const installed = catalogue.installed.some((model) => model.name === file.name.replace(":", "-").toLowerCase());
  const text = `${type} (${size(file.download_bytes)}) fits in memory${pace(file.tokens_per_s)}. Fewer bits cost quality.`;
  return { name: file.name, type, installed, text };
}

/** With `disabled`, a button would lose the focus. */
const button = (text, label, isOff, click) =>
  el("button", { "aria-label": label, "aria-disabled": isOff ? "true" : null, click: isOff ? null : click }, text);

function row({ model, fit, smaller, mayManage, busy, running, error }) {
  const { name, description, licence, installed } = model;
  const tags = [model.default && "default", model.kind !== "chat" && model.kind, installed && model.state !== "closed" && model.state,
    model.tested === false && "untested with trained weights"];
  const about = [description, model.disk_bytes && size(model.disk_bytes),
    !installed && model.download_bytes && `${size(model.download_bytes)} to download`, licence];
  const [label, click] = installed ? ["Remove", remove] : running ? ["Cancel", discard] : ["Install", install];
  const offered = mayManage && (model.kind || running);
  return el("li", { "data-model": name, "data-key": name },
    el("div", {},
      el("strong", {}, name), tags.filter(Boolean).map((tag) => el("small", { class: "tag" }, tag)),
      el("p", {}, about.filter(Boolean).join(" · ")),
      fit && el("p", { class: fit.bad ? "fit bad" : "fit" }, fit.text),
      smaller && el("p", { class: "smaller" }, smaller.text),
      smaller && mayManage && !smaller.installed
        ? button(`Install ${smaller.type}`, `Install ${smaller.name}`, busy, () => pull(smaller.name))
        : null,
      error && el("p", { class: "bad", role: "alert" }, prose(error)),
      el("div", { class: "stages" })),
    offered ? button(label, `${label} ${name}`, label === "Install" && busy, () => click(name)) : null);
}

function progress({ stages, waiting }) {
  if (waiting) return [el("label", {}, `Paused, because ${waiting}`, el("progress"))];
  if (!stages.length) return [el("label", {}, "Starting", el("progress"))];
  return stages.map(({ stage, completed, total }) =>
    el("label", {}, `${STAGES[stage] ?? stage} ${Math.floor((100 * completed) / total)} %`, el("progress", { max: total, value: completed })));
}

byId("close-catalogue").addEventListener("click", () => dialog.close());
byId("other-key").addEventListener("click", () => askForKey("`coeld key add NAME --manage-models`, on the device, prints one.").then(look));
