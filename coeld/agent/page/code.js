// A block of code: its language, a button that copies it, and a little colour.

import { copyButton, el } from "./dom.js";

const HASHES =
  /^(py|python|sh|bash|shell|zsh|console|ya?ml|toml|ini|rb|ruby|r|perl|make|makefile|docker|dockerfile|nix|elixir)$/i;
const DASHES = /^(sql|lua|haskell|hs|ada)$/i;
const OTHERS = "\\/\\/.*|\\/\\*[^]*?(?:\\*\\/|$)|<!--[^]*?(?:-->|$)";
const PLAIN = /^(|te?xt|plain|plaintext|markdown|md|output|log|csv)$/i;
const WORDS =
  "and as async await break case catch class const continue def default del do elif else end enum except export " +
  "extends false finally fn for from func function if impl import in interface is lambda let local match mod mut " +
  "new nil None not null or package pass private pub public raise return self static struct super switch then this " +
  "throw trait True true False try type undefined use using var void where while with yield " +
  "SELECT FROM WHERE INSERT INTO UPDATE DELETE CREATE TABLE JOIN ON GROUP ORDER BY LIMIT AND OR NOT";

function rule(language) {
  const comment = HASHES.test(language) ? "#.*" : DASHES.test(language) ? "--.*" : OTHERS;
  return new RegExp(
    `(?<comment>${comment})|(?<string>"""[^]*?(?:"""|$)` +
    `|"(?:\\\\.|[^"\\\\\\n])*"?|'(?:\\\\.|[^'\\\\\\n])*'?|\`(?:\\\\.|[^\`\\\\])*\`?)` +
    `|(?<number>\\b\\d[\\w.]*)|(?<word>\\b(?:${WORDS.replace(/ /g, "|")})\\b)`, "g");
}

function coloured(text, language) {
  if (PLAIN.test(language)) return [text];
  const nodes = [];
  let from = 0;
  for (const found of text.matchAll(rule(language))) {
    const [name] = Object.entries(found.groups).find(([, value]) => value !== undefined);
    nodes.push(text.slice(from, found.index), el("span", { class: name }, found[0]));
    from = found.index + found[0].length;
  }
  return [...nodes, text.slice(from)];
}

export const code = (text, language) =>
  el("figure", { class: "code" },
    el("figcaption", {}, language || "text", copyButton(() => text)),
    el("pre", { tabindex: "0" }, el("code", {}, coloured(text, language))));
