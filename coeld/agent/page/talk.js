// Asking: one running answer a chat at most. What comes is put into the chat's last message.

import { Refusal, stream } from "./api.js";
import { forApi } from "./attachments.js";

const PATIENCE_MS = 120_000; // for a swarm that starts or organises itself
const AGAIN_MS = 1000;
const running = new Map();

export const isRunning = (chat) => running.has(chat.id);
export const anyRunning = () => running.size > 0;
export const stop = (chat) => running.get(chat.id)?.abort();

const isSaid = (message) => message.content || message.images || message.files;

const pause = (signal) =>
  new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, AGAIN_MS);
    signal.addEventListener("abort", () => { clearTimeout(timer); reject(signal.reason); }, { once: true });
  });

/** Answer the chat's last message; `changed` is called whenever there is something to show. */
export async function answer(chat, model, changed) {
  const control = new AbortController();
  // What the device has dropped is not sent again, so that it finds the rest in its prefix cache.
  const forgotten = chat.messages.findLast((one) => one.role === "assistant" && one.model === model)?.forgotten ?? 0;
  const sent = chat.messages.filter(isSaid).slice(forgotten).map(forApi);
  const reply = { role: "assistant", content: "", model, forgotten };
  chat.messages.push(reply);
  running.set(chat.id, control);
  changed();
  try {
    await insist(chat, sent, model, reply, control.signal, changed);
  } catch (error) {
    if (!control.signal.aborted) {
      reply.error =
        error instanceof Refusal ? error.message : "The device cannot be reached. Is it on, and in this network?";
    }
  } finally {
    delete reply.waiting;
    delete reply.prompt;
    running.delete(chat.id);
    changed();
  }
}

/** Ask until the answer is there, again and again while the device is not ready. */
async function insist(chat, sent, model, reply, signal, changed) {
  const ends = Date.now() + PATIENCE_MS;
  for (;;) {
    try {
      const system = chat.system?.trim() ? [{ role: "system", content: chat.system }] : [];
      return await hear([...system, ...sent], model, reply, signal, changed);
    } catch (error) {
      const fresh = !reply.content && !reply.reasoning;
      if (fresh && error.passing && Date.now() < ends) {
        reply.waiting = error.message;
        changed();
        await pause(signal);
      } else throw error;
    }
  }
}

async function hear(messages, model, reply, signal, changed) {
  const body = {
    messages, ...(model && { model }), stream_options: { include_usage: true }, return_progress: true,
    x_coeld: { truncate_ahead: true },
  };
  let begun = false;
  for await (const chunk of stream("v1/chat/completions", body, signal)) {
    if (!chunk) {
      if (!begun) reply.waiting = `${model || "the model"} is being loaded, after the answers of any model that has to make room.`;
      changed();
      continue;
    }
    begun = true;
    const delta = chunk.choices[0]?.delta ?? {};
    delete reply.waiting;
    if (chunk.prompt_progress) reply.prompt = chunk.prompt_progress;
    if (delta.content || delta.reasoning_content) delete reply.prompt;
    if (delta.reasoning_content) reply.reasoning = (reply.reasoning ?? "") + delta.reasoning_content;
    if (delta.content) reply.content += delta.content;
    if (chunk.choices[0]?.finish_reason === "length") reply.cut = true;
    if (chunk.usage) {
      reply.tokens = chunk.usage.completion_tokens;
      reply.speed = chunk.usage.x_coeld?.decode_tokens_per_s;
      reply.omitted = chunk.usage.x_coeld.omitted_attachments;
      const earlier = messages.filter((one) => one.role !== "system").length - 1; // an alias may add its own
      reply.forgotten += Math.min(earlier, chunk.usage.x_coeld.dropped_messages);
    }
    changed(delta.content || delta.reasoning_content);
  }
}
