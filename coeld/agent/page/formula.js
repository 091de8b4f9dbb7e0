// Formulas. The device converts LaTeX to a MathML tree, and only the elements and attributes that
// are listed here become nodes. Until then, and if it cannot be converted, the source is shown.

import { post } from "./api.js";
import { el, mathml } from "./dom.js";

const TAGS = new Set(`math menclose mfrac mi mmultiscripts mn mo mover mpadded mphantom mprescripts mroot mrow mspace
  msqrt mstyle msub msubsup msup mtable mtd mtext mtr munder munderover`.split(/\s+/));
const ATTRIBUTES = new Set(`accent accentunder columnalign display displaystyle fence form largeop linethickness
  mathvariant movablelimits notation scriptlevel separator stretchy symmetric`.split(/\s+/));
/** These take a length. Only short ones pass, so that a formula cannot cover the page. */
const LENGTHS = new Set(["lspace", "rspace", "width", "minsize", "maxsize"]);
const SHORT = /^-?\d?(\.\d+)?(em|ex|pt|px)$/;
/** These come as identifiers, but need the space of an operator: sin, log, ±. */
const SPACED = /^([a-z]{2,}|[±∓])$/;
const CACHED_MAX = 2000;

/** Maps a request to its tree, or to the promise of it. A growing answer asks for each one many times. */
const cache = new Map();

const isAllowed = ([name, value]) => ATTRIBUTES.has(name) || (LENGTHS.has(name) && SHORT.test(value));

export function build(tree) {
  if (typeof tree === "string") return tree;
  const [tag, attributes, ...children] = tree;
  const allowed = Object.fromEntries(Object.entries(attributes).filter(isAllowed));
  if (tag === "mi" && SPACED.test(children[0] ?? "")) allowed.class = "spaced";
  return mathml(TAGS.has(tag) ? tag : "mrow", allowed, children.map(build));
}

async function convert(id, latex, display) {
  try {
    const tree = (await post("formula", { latex, display })).mathml;
    cache.set(id, tree);
    return tree;
  } catch {
    cache.delete(id); // it is tried again when it is next shown
    return null;
  }
}

export function formula(source, latex, display) {
  const node = el("span", { class: display ? "formula display" : "formula", title: latex.trim() }, source.trim());
  const id = `${display} ${latex}`;
  if (!cache.has(id)) {
    if (cache.size >= CACHED_MAX) cache.delete(cache.keys().next().value);
    cache.set(id, convert(id, latex, display));
  }
  const fill = (tree) => tree && node.replaceChildren(build(tree));
  const found = cache.get(id);
  if (found instanceof Promise) found.then(fill);
  else fill(found);
  return node;
}
