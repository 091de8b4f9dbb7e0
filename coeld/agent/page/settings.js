// A chat's settings: system prompt, temperature, kl_budget, reasoning and its budget. Empty means the default.

import { byId } from "./dom.js";

const INPUTS = {
  system: byId("system-text"), temperature: byId("temperature"), kl_budget: byId("kl-budget"),
  reasoning: byId("reasoning"), reasoning_budget_tokens: byId("reasoning-budget"),
};
const LABELS = { temperature: "temperature", kl_budget: "prompt pruning", reasoning_budget_tokens: "reasoning budget" };
const THINK = { on: true, off: false };
let shown = null;
/** The inputs stand for these values. Another tab may have changed the chat since. */
const values = {};

const hasSwitch = () => Boolean(byId("model").selectedOptions[0]?.hasAttribute("data-reasoning"));

export const requestFields = ({ temperature, kl_budget, reasoning, reasoning_budget_tokens }) =>
  ({ temperature, kl_budget, reasoning_budget_tokens, think: hasSwitch() ? THINK[reasoning] : undefined });

export function showSettings(chat) {
  for (const [name, input] of Object.entries(INPUTS)) {
    if (chat !== shown || chat[name] !== values[name]) input.value = (values[name] = chat[name]) ?? "";
  }
  shown = chat;
  INPUTS.reasoning.hidden = !hasSwitch();
  const numbers = Object.entries(LABELS).map(([name, label]) => chat[name] != null && `${label} ${chat[name]}`);
  byId("system-preview").textContent = [...numbers, chat.system].filter(Boolean).join(" · ");
}

/** Whether all settings are valid. If not, the browser points at the one that is not. */
export function checkSettings() {
  const invalid = Object.values(INPUTS).find((input) => !input.validity.valid);
  if (invalid) byId("system").open = true;
  return invalid?.reportValidity() ?? true;
}

/** `listener` gets the chat whose settings were edited. */
export const onSettingsChange = (listener) => byId("settings").addEventListener("change", () => listener(shown));

for (const [name, input] of Object.entries(INPUTS)) {
  input.addEventListener("input", () => {
    if (!input.value || !input.validity.valid) delete shown[name];
    else shown[name] = input.type === "number" ? input.valueAsNumber : input.value;
    values[name] = shown[name];
    showSettings(shown);
  });
}
