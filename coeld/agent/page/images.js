// Images for the next message: attached, pasted or dropped. They are scaled down here, because the
// browser keeps them with the chat, and has room for only a few megabytes.

import { byId, el } from "./dom.js";

const PIXELS_MAX = 1_500_000;
const JPEG_QUALITY = 0.85;
let attached = [];
let reading = Promise.resolve();

/** The data URLs, once all files are read; they are no longer attached then. */
export async function take() {
  await reading;
  const taken = attached;
  attached = [];
  draw();
  return taken;
}

/** A message as the API takes it. */
export const withImages = ({ role, content, images = [] }) => ({
  role,
  content: images.length
    ? [...images.map((url) => ({ type: "image_url", image_url: { url } })), { type: "text", text: content }]
    : content,
});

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

function attach(files) {
  const listed = [...files];
  reading = reading.then(async () => {
    const unread = [];
    for (const file of listed) await scaled(file).then((url) => attached.push(url), () => unread.push(file.name));
    draw(unread.length ? `This browser cannot read ${unread.join(", ")} as an image. Use JPEG, PNG, WebP or GIF.` : "");
  });
}

function draw(error = "") {
  byId("attached").replaceChildren(
    ...attached.map((url, at) =>
      el("button", { type: "button", "aria-label": `Remove image ${at + 1}`, title: "Remove", click: () => remove(at) },
        el("img", { src: url, alt: "" }))),
    ...(error ? [el("p", { role: "alert" }, error)] : []));
}

function remove(at) {
  attached.splice(at, 1);
  draw();
}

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
