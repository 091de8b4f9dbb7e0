// The dialog that adds a device by an invitation code, or a phone by a QR code. Both need an owner key.

import { askForKey, reasonOf, send } from "./api.js";
import { byId, commandLine, copyButton, el, prose, svg } from "./dom.js";

const QUIET_MODULES = 4; // scanners need this margin
const dialog = byId("adding"), result = byId("adding-result");

function invitation({ code, valid_s: validS }) {
  return [
    el("p", {}, `Install and start coeld on the new device. Then run this there, within ${Math.round(validS / 60)} minutes:`),
    commandLine(`coeld join ${code}`),
    el("p", {}, el("small", {}, "The code is for one device.")),
  ];
}

function qrCode(rows) {
  const side = rows.length + 2 * QUIET_MODULES;
  const squares = rows.flatMap((row, y) => [...row].map((dark, x) => (dark === "1" ? `M${x} ${y}h1v1h-1z` : "")));
  const viewBox = `${-QUIET_MODULES} ${-QUIET_MODULES} ${side} ${side}`;
  return svg("svg", { class: "qr", viewBox, role: "img", "aria-label": "QR code" }, svg("path", { d: squares.join("") }));
}

function pairing({ name, url, qr }) {
  const quoted = /^\w[\w.-]*$/.test(name) ? name : `'${name.replaceAll("'", "'\\''")}'`;
  return [
    qrCode(qr),
    el("p", {}, `Scan it with the phone's camera. It opens ${url.split("#")[0]} with a new key, and is not shown again. `,
      copyButton(() => url, "Copy link")),
    el("p", {}, el("small", {}, prose(`To revoke the key: \`coeld key remove ${quoted}\``))),
  ];
}

async function request(path, body, nodes) {
  result.replaceChildren();
  try {
    result.replaceChildren(...nodes(await (await send("POST", path, body)).json()));
  } catch (error) {
    const retry = async () => {
      if (await askForKey(error.message)) request(path, body, nodes);
    };
    result.replaceChildren(el("p", { role: "alert" }, prose(reasonOf(error))));
    if (error.code === "owner_key_needed") result.append(el("button", { click: retry }, "Enter an owner key"));
  }
  result.scrollIntoView({ block: "nearest" });
}

byId("show-adding").addEventListener("click", () => dialog.showModal());
byId("close-adding").addEventListener("click", () => dialog.close());
dialog.addEventListener("close", () => result.replaceChildren());
byId("invite").addEventListener("click", () => request("invite", {}, invitation));
byId("pair").addEventListener("submit", (event) => {
  event.preventDefault();
  request("pair", { name: byId("phone-name").value.trim(), page: location.origin + location.pathname }, pairing);
});
