// Runs at most one answer for each chat, and writes it into the chat's last message. An interrupted
// answer continues from the text and the reasoning that have arrived. These are saved as they arrive,
// marked as incomplete, so that they outlive a tab that is ended without notice.

import { forApi } from "./attachments.js";
import * as chats from "./chats.js";
import { deviceName, watchedStream } from "./failover.js";
import { isBeingWritten } from "./replica.js";
import { requestFields } from "./settings.js";

const PATIENCE_MS = 120_000; // for a swarm that starts or organises itself
const AGAIN_MS = 500;
const INTERRUPTIONS_MAX = 5; // the request itself may be what brings engines down
const SAVE_MS = 1000;
/** All tabs share six HTTP/1 connections to a device. Two stay free for its status and for formatting. */
const STREAMS_MAX = /^h[23]/.test(performance.getEntriesByType("navigation")[0]?.nextHopProtocol) ? Infinity : 4;
/** By the chats' ids: { chat, reply, control }. */
const running = new Map();

export const isRunning = (chat) => running.has(chat.id);
export const isRunningElsewhere = (chat) => !isRunning(chat) && chat.messages.some(isBeingWritten);
export const anyRunning = () => running.size > 0;
export const stop = (chat) => running.get(chat.id)?.control.abort();

const isSaid = (message) => message.content || message.images || message.files;
const isTooLarge = ({ code, status }) => code === "context_length_exceeded" || status === 413;
/** A question that was too large would push all earlier messages out of the prompt. */
const sendable = (messages) => messages.filter((message, at) => isSaid(message) && !messages[at + 1]?.tooLarge);

/** Append an answer to the chat; `changed` is called whenever there is something to show. `previous`
 * is the answer that it replaces, whose text is kept unless the new one succeeds. */
export async function answer(chat, model, changed, previous) {
  const control = new AbortController();
  // What the device has dropped is not sent again, so that it finds the rest in its prefix cache.
  const forgotten = chat.messages.findLast((one) => one.role === "assistant" && one.model === model)?.forgotten ?? 0;
  const system = chat.system?.trim() ? [{ role: "system", content: chat.system }] : [];
  const { kl_budget, ...fields } = requestFields(chat);
  const body = {
    messages: [...system, ...sendable(chat.messages).slice(forgotten).map(forApi)],
    ...(model && { model }), ...fields, stream_options: { include_usage: true }, return_progress: true,
    x_coeld: { truncate_ahead: true, kl_budget },
  };
  const reply = {
    role: "assistant", content: "", model, forgotten, previous: previous?.previous ?? previous?.content,
    incomplete: true, askedAt: Date.now(), writtenAt: Date.now(),
  };
  const run = { chat, reply, control };
  const progressed = () => {
    if (Math.abs(Date.now() - reply.writtenAt) >= SAVE_MS) save(run);
    changed();
  };
  const timer = setInterval(progressed, SAVE_MS / 2);
  chat.messages.push(reply);
  chat.at = Date.now();
  running.set(chat.id, run);
  chats.keep(chat);
  changed();
  try {
    await awaitTurn(reply, control.signal);
    await insist(body, reply, control.signal, progressed);
    delete reply.previous;
    delete reply.incomplete;
  } catch (error) {
    if (!control.signal.aborted) reply.error = error.message;
    if (isTooLarge(error) && !reply.content) reply.tooLarge = true;
    const restored = (one) => (one === reply ? { ...previous, error: reply.error } : one);
    if (previous?.content && !reply.content) chat.messages = chat.messages.map(restored);
  } finally {
    clearInterval(timer);
    running.delete(chat.id);
    finish(run);
    changed();
  }
}

/** Another tab may have deleted the chat or replaced the answer, which ends it. */
function save({ chat, reply, control }) {
  if (!reply.writtenAt) return;
  reply.writtenAt = Math.max(Date.now(), reply.writtenAt + 1);
  chats.keepAnswer(chat, reply);
  if (!chats.exists(chat) || !chat.messages.includes(reply)) control.abort();
}

function finish({ chat, reply, control }) {
  control.abort();
  for (const name of ["waiting", "prompt", "askedAt", "writtenAt"]) delete reply[name];
  chat.at = Date.now();
  chats.keep(chat);
}

document.addEventListener("visibilitychange", () => running.forEach(save));
addEventListener("pagehide", () => running.forEach(finish));

async function pause(signal) {
  await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
  signal.throwIfAborted();
}

async function awaitTurn(reply, signal) {
  const isEarlier = (one) => isBeingWritten(one) && one.askedAt < reply.askedAt;
  while (chats.all().filter(({ messages }) => messages.some(isEarlier)).length >= STREAMS_MAX) {
    reply.waiting = `a browser can receive ${STREAMS_MAX} answers at once. This one starts when it is its turn.`;
    await pause(signal);
  }
  delete reply.waiting;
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
      await pause(signal);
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
    reply.trafficBytes = chunk.usage.x_coeld.wire?.total_bytes || undefined;
    reply.copyBytes = chunk.usage.x_coeld.wire?.kv_copy_bytes || undefined;
    reply.answeredBy = chunk.usage.x_coeld.answered_by_model;
    reply.repeats = chunk.usage.x_coeld.repeats || undefined;
    reply.budgetReached = chunk.usage.x_coeld.reasoning_budget_reached;
    reply.omitted = chunk.usage.x_coeld.omitted_attachments;
    reply.forgotten += Math.min(earlierMessages, chunk.usage.x_coeld.dropped_messages);
  }
}
