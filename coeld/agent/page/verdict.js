// The swarm's verdict, in the device's words, and how long something will still take.

import { commandLine, el, progressBar, prose } from "./dom.js";

/** A rough time, such as "about 40 s left"; empty if it is not known. */
export function timeLeft(seconds) {
  if (seconds == null) return "";
  return seconds < 90 ? `about ${Math.max(1, Math.round(seconds))} s left` : `about ${Math.round(seconds / 60)} min left`;
}

/** With `folded`, only the summary takes room until the reader asks for the remedy. */
export function verdictNodes({ summary, advice, command, progress, remaining_s: remainingS, links = [] }, folded = false) {
  const details = [
    advice && el("p", {}, prose(advice)),
    progress != null && progressBar(progress, [`${Math.floor(100 * progress)} %`, timeLeft(remainingS)].filter(Boolean).join(", ")),
    links.length && el("p", { class: "links" },
      links.map(({ name, url }) => el("a", { href: url, target: "_blank", rel: "noopener noreferrer" }, `Open ${name}`))),
    command && commandLine(command),
  ].filter(Boolean);
  const headline = el("strong", {}, summary);
  return folded ? [el("details", {}, el("summary", {}, headline), details)] : [headline, ...details];
}
