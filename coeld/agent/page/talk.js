// Runs at most one answer for each chat, and writes it into the chat's last message. An interrupted
// answer continues from the text and the reasoning that have arrived.

import { forApi } from "./attachments.js";
import { deviceName, watchedStream } from "./failover.js";
import { requestFields } from "./settings.js";

const PATIENCE_MS = 120_000; // for a swarm that starts or organises itself
const AGAIN_MS = 500;
const INTERRUPTIONS_MAX = 5; // the request itself may be what brings engines down
const running = new Map();

export const isRunning = (chat) => running.has(chat.id);
export const anyRunning = () => running.size > 0;
export const stop = (chat) => running.get(chat.id)?.abort();

const isSaid = (message) => message.content || message.images || message.files;

/** Append an answer to the chat; `changed` is called whenever there is something to show. `previous`
 * is the answer that it replaces, whose text is kept unless the new one succeeds. */
export async function answer(chat, model, changed, previous) {
  const control = new AbortController();
  // What the device has dropped is not sent again, so that it finds the rest in its prefix cache.
  const forgotten = chat.messages.findLast((one) => one.role === "assistant" && one.model === model)?.forgotten ?? 0;
  const system = chat.system?.trim() ? [{ role: "system", content: chat.system }] : [];
  const { kl_budget, ...fields } = requestFields(chat);
  const body = {
    messages: [...system, ...chat.messages.filter(isSaid).slice(forgotten).map(forApi)],
    ...(model && { model }), ...fields, stream_options: { include_usage: true }, return_progress: true,
    x_coeld: { truncate_ahead: true, kl_budget },
  };
  const reply = { role: "assistant", content: "", model, forgotten, previous: previous?.previous ?? previous?.content };
  chat.messages.push(reply);
  running.set(chat.id, control);
  changed();
  try {
    await insist(body, reply, control.signal, changed);
    delete reply.previous;
  } catch (error) {
    if (!control.signal.aborted) reply.error = error.message;
    if (previous?.content && !reply.content) chat.messages.splice(-1, 1, { ...previous, error: reply.error });
  } finally {
    delete reply.waiting;
    delete reply.prompt;
    running.delete(chat.id);
    changed();
  }
}

/** Ask until the answer is complete, for as long as the swarm may recover. */
async function insist(body, reply, signal, changed) {
  const earlier = body.messages.filter((one) => one.role !== "system").length - 1; // an alias may add its own
  let endsAt = 0, interruptions = 0, interruptedAt = "", writer;
  attempts: for (;;) {
    const device = deviceName();
    let begun = false, finished = false;
    try {
      for await (const chunk of watchedStream("v1/chat/completions", continuing(body, reply), signal)) {
        const { delta, finish_reason: reason } = chunk?.choices[0] ?? {};
        const isOutput = reason || delta?.content || delta?.reasoning_content;
        if (isOutput && (writer ??= chunk.model) !== chunk.model) { // a fallback starts over: no answer mixes two models
          const notice = `${writer} became unavailable, so ${chunk.model} started the answer again.`;
          Object.assign(reply, { content: "", reasoning: undefined, notice });
          [writer, interruptedAt] = [undefined, ""];
          continue attempts;
        }
        finished ||= Boolean(reason);
        begun ||= Boolean(isOutput || chunk?.prompt_progress);
        if (begun) delete reply.waiting;
        else if (!delta?.role) reply.waiting = `${body.model ?? "the model"} is being loaded, or is busy with other requests.`;
        if (begun && interruptedAt) reply.notice = continuedNotice(interruptedAt, device);
        if (chunk) take(chunk, reply, earlier);
        changed();
      }
      return;
    } catch (error) {
      if (finished) return;
      if (begun || !endsAt) endsAt = Date.now() + PATIENCE_MS;
      interruptedAt = begun ? error.device ?? device : interruptedAt || error.device;
      if (signal.aborted || !error.passing || Date.now() > endsAt || (begun && ++interruptions > INTERRUPTIONS_MAX)) throw error;
      reply.waiting = error.message;
      delete reply.prompt;
      changed();
      await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
      signal.throwIfAborted();
    }
  }
}

const continuedNotice = (from, to) =>
  (from === to ? `${from} was interrupted, and continued the answer.` : `${from} stopped answering, so ${to} continued.`);

function continuing(body, { content, reasoning }) {
  if (!content && !reasoning) return body;
  const begun = { role: "assistant", content, reasoning_content: reasoning };
  return { ...body, messages: [...body.messages, begun], continue_final_message: true };
}

function take(chunk, reply, earlierMessages) {
  const delta = chunk.choices[0]?.delta ?? {};
  if (chunk.prompt_progress) reply.prompt = chunk.prompt_progress;
  if (delta.content || delta.reasoning_content) delete reply.prompt;
  if (delta.reasoning_content) reply.reasoning = (reply.reasoning ?? "") + delta.reasoning_content;
  if (delta.content) reply.content += delta.content;
  if (chunk.choices[0]?.finish_reason === "length") reply.cut = true;
  if (chunk.usage) {
    reply.tokens = chunk.usage.completion_tokens;
    reply.speed = chunk.usage.x_coeld.decode_tokens_per_s;
    reply.answeredBy = chunk.usage.x_coeld.answered_by_model;
    reply.repeats = chunk.usage.x_coeld.repeats || undefined;
    reply.budgetReached = chunk.usage.x_coeld.reasoning_budget_reached;
    reply.omitted = chunk.usage.x_coeld.omitted_attachments;
    reply.forgotten += Math.min(earlierMessages, chunk.usage.x_coeld.dropped_messages);
  }
}
