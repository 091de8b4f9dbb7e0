// Building nodes. Text is always text: nothing here, or anywhere on this page, parses HTML.

const SVG = "http://www.w3.org/2000/svg";
const MATHML = "http://www.w3.org/1998/Math/MathML";

function filled(node, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (typeof value === "function") node.addEventListener(name, value);
    else if (value === true) node.setAttribute(name, "");
    else if (value !== false && value != null) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter((child) => child != null && child !== false));
  return node;
}

/** An element with attributes, listeners (functions) and children (nodes or texts). */
export const el = (tag, properties = {}, ...children) =>
  filled(document.createElement(tag), properties, children);

/** The same of an SVG. */
export const svg = (tag, properties = {}, ...children) =>
  filled(document.createElementNS(SVG, tag), properties, children);

export const mathml = (tag, properties, children) => filled(document.createElementNS(MATHML, tag), properties, children);

export const byId = (id) => document.getElementById(id);

const controlsOf = (node) => [...node?.querySelectorAll("a, button, summary") ?? []];

/** Run `change`, which replaces nodes in `place`. If the focused control goes, its successor gets the
 * focus: the one at the same position in the row with the same `data-key`, or in `place`. */
export function keepingFocus(place, change) {
  const old = document.activeElement, key = old?.closest("[data-key]")?.dataset.key;
  const row = () => (key ? place.querySelector(`[data-key="${CSS.escape(key)}"]`) : place);
  const at = controlsOf(row()).indexOf(old);
  change();
  if (at < 0 || document.activeElement === old) return;
  const controls = controlsOf(row());
  (controls[at] ?? controls.at(-1))?.focus({ preventScroll: true });
}

/** Fill a part of the page with `nodes(told)` if `told` has changed: what somebody reads, selects or hears stays. */
export function renew(id, told, nodes) {
  const place = byId(id), text = JSON.stringify(told);
  if (place.told === text) return;
  place.told = text;
  keepingFocus(place, () => {
    const fresh = nodes(told), old = place.childNodes;
    if (fresh.length !== old.length || fresh.some((node, at) => node !== old[at])) place.replaceChildren(...fresh);
  });
}

/** The same width as in page.css. */
export const phone = matchMedia("(max-width: 46rem)");

/** Copy a text, also where the page came without encryption: there is no navigator.clipboard. */
export async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const area = el("textarea", { class: "hidden", readonly: true });
  area.value = text;
  (document.querySelector("dialog[open]") ?? document.body).append(area); // all else is inert
  area.select();
  document.execCommand("copy");
  area.remove();
}

/** A button that copies what `text()` gives, and says so. */
export function copyButton(text, label = "Copy") {
  const button = el("button", { type: "button", class: "quiet" }, label);
  button.addEventListener("click", async () => {
    await copy(text());
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = label), 1500);
  });
  return button;
}

/** A command to run, with a button that copies it. */
export const commandLine = (command) =>
  el("span", { class: "command" }, el("code", {}, command), copyButton(() => command));

/** A message of the device, in which backticks mark commands. */
export const prose = (text) => text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? el("code", {}, part) : part));

export const progressBar = (fraction, label) =>
  el("label", { class: "progress" }, label, el("progress", { value: fraction }));
