// Images and text files for the next message: attached, pasted or dropped. The browser keeps them
// with the chat and has room for only a few megabytes, so images are scaled down and texts limited.

import { byId, el } from "./dom.js";
import { remember, remembered } from "./stores.js";

const PIXELS_MAX = 1920 * 1080;
const JPEG_QUALITY = 0.85;
const TEXT_BYTES_MAX = 500_000;
/** Each is { url } for an image, or { name, text }. */
let attached = remembered("attached") ?? [];
let reading = Promise.resolve();

/** Resolves once all files are read. */
export const allRead = () => reading;

/** The `images` and `files` of a message; they are no longer attached then. */
export function take() {
  const images = attached.flatMap(({ url }) => url ?? []), files = attached.filter(({ url }) => !url);
  attached = [];
  draw();
  return { ...(images.length && { images }), ...(files.length && { files }) };
}

/** A message as the API takes it. */
export function forApi({ role, content, images = [], files = [] }) {
  const quoted = files.map(({ name, text }) => `--- File: ${name} ---\n${text}\n--- End of ${name} ---`);
  const text = [...quoted, content].filter(Boolean).join("\n\n");
  const parts = images.map((url) => ({ type: "image_url", image_url: { url } }));
  return { role, content: parts.length ? [...parts, { type: "text", text }] : text };
}

async function scaled(file) {
  const bitmap = await createImageBitmap(file);
  const scale = Math.min(1, Math.sqrt(PIXELS_MAX / (bitmap.width * bitmap.height)));
  const [width, height] = [bitmap.width, bitmap.height].map((side) => Math.max(1, Math.round(side * scale)));
  const canvas = el("canvas", { width, height }), context = canvas.getContext("2d");
  context.fillStyle = "white";
  context.fillRect(0, 0, width, height);
  context.imageSmoothingQuality = "high";
  context.drawImage(bitmap, 0, 0, width, height);
  bitmap.close();
  return canvas.toDataURL("image/jpeg", JPEG_QUALITY);
}

/** The text of a file in UTF-8, or in UTF-16 with a byte order mark; null for anything else. */
export async function textOf(file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  const encoding = { "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.slice(0, 2).join()] ?? "utf-8";
  const text = new TextDecoder(encoding, { fatal: true }).decode(bytes);
  return text.includes("\0") || text.startsWith("%PDF-") ? null : text;
}

/** Throws an Error that says why the file cannot be attached. */
async function read(file) {
  const url = await scaled(file).catch(() => null);
  if (url) return { url };
  const text = file.size > TEXT_BYTES_MAX ? null : await textOf(file).catch(() => null);
  if (text !== null) return { name: file.name, text };
  throw new Error(`${file.name} cannot be attached. Use a JPEG, PNG, WebP or GIF image, `
    + `or a UTF-8 text file of at most ${TEXT_BYTES_MAX / 1000} kB.`);
}

function attach(files) {
  const listed = [...files];
  reading = reading.then(async () => {
    const errors = [];
    for (const file of listed) await read(file).then((one) => attached.push(one), (error) => errors.push(error.message));
    draw(errors);
  });
}

function draw(errors = []) {
  remember("attached", attached);
  byId("attached").replaceChildren(
    ...attached.map(({ url, name }, at) =>
      el("button", {
        type: "button", class: !url && "file", "aria-label": `Remove ${name ?? `image ${at + 1}`}`, title: "Remove",
        click: () => remove(at),
      }, url ? el("img", { src: url, alt: "" }) : `${name} ✕`)),
    ...errors.map((error) => el("p", { role: "alert" }, error)));
}

function remove(at) {
  attached.splice(at, 1);
  draw();
}

draw();
const picker = byId("image-files");
byId("attach").addEventListener("click", () => picker.click());
picker.addEventListener("change", () => {
  attach(picker.files);
  picker.value = "";
});
addEventListener("paste", ({ clipboardData }) => {
  // Office programs put an image of the copied text beside it.
  if (!clipboardData.types.includes("text/rtf")) attach(clipboardData.files);
});
addEventListener("dragover", (event) => event.dataTransfer.types.includes("Files") && event.preventDefault());
addEventListener("drop", (event) => {
  if (!event.dataTransfer.files.length) return;
  event.preventDefault();
  attach(event.dataTransfer.files);
});
