"""Tokenizers and chat templates that behave like those of real families, and a scripted model."""

import json
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace
from tokenizers import AddedToken, Tokenizer

from coeld.engine.serving.answer import request_for
from coeld.engine.serving.text.tokenizer import Context, ModelText
from coeld.store.store import Store
from coeld.wire import requests
from coeld.wire.ipc.events import Payload
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.stats import RequestCounts
from coeld.wire.requests import GenerationRequest

CONTEXT = Context(8192, "", "")
TOOLS = "{{ tools | tojson if tools }}"
ALL_CALLS = "{% for c in m.tool_calls or [] %}{{ c.function | tojson }}{% endfor %}"
ONE_CALL = "{{ raise_exception('one call') if m.tool_calls | length > 1 }}" + ALL_CALLS
HARMONY = (
    "{% for t in tools or [] %}{{ t.function.name }}"
    "{% for p in t.function.parameters.get('properties', {}).values() if p.enum and p.default %}"
    "{{ ' = ' + p.default }}{% endfor %}{% endfor %}"
    "{% for m in messages if m.role != 'system' or m is sameas messages[0] %}"
    "{{ raise_exception('both') if m.tool_calls and m.content and m.thinking }}"
    "{{ raise_exception('no call') if m.role == 'tool' and not loop.previtem.tool_calls }}"
    "{{ '<|channel|>analysis<|message|>' + m.thinking if m.tool_calls and m.thinking }}"
    "<|start|>{{ m.role }}<|channel|>final<|message|>{{ m.content }}"
    "{{ m.tool_calls[0].function | tojson if m.tool_calls }}<|end|>{% endfor %}<|start|>assistant"
)
GEMMA = (
    TOOLS + "{% for m in messages %}<{{ m.role }}>"
    "{{ '<|channel>thought ' + m.reasoning_content + '<channel|>' if m.reasoning_content }}"
    "{% for c in m.tool_calls or [] %}<|tool_call>{{ c.function | tojson }}{% endfor %}"
    "{% for c in m.tool_calls or [] %}"
    "{% for r in messages if r.tool_call_id == c.id %}[{{ r.content }}]{% endfor %}"
    "{% endfor %}{{ m.content if m.role != 'tool' }}{% endfor %}<assistant>"
    "{{ '<|channel>thought<channel|>' if enable_thinking is false and not messages[-1].name }}"
)
"""Results are printed after their calls, and before the text of that message."""
NO_THINKING = "{{ '<think></think>' if enable_thinking is false }}"
NO_QUERY = (
    "{{ raise_exception('no query') if not messages | selectattr('role', 'eq', 'user') | list }}"
)
REWRITING = (
    "Today is {{ strftime_now('%d %B') }}. {{ tools | tojson if tools }}"
    "{% for m in messages %}<{{ m.role }}>"
    "{% set is_over = messages[loop.index:] | selectattr('role', 'eq', 'user') | list %}"
    "{% if m.role == 'assistant' and (SWITCH or not is_over) %}"
    "<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}"
    "{% for c in m.tool_calls or [] %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}"
    "{% endfor %}<assistant><think>{{ '</think>' if enable_thinking is false }}"
)
"""It prints the date like gpt-oss, and drops the reasoning of finished turns like Qwen3.5."""
REASONING_MARKS = {
    "qwen": ("<think>", "</think>"),
    "qwen3.5": ("", "</think>"),
    "lfm": ("<think>", "</think>"),
    "gemma": ("<|channel>thought", "<channel|>"),
    "mistral-named": ("[THINK]", "[/THINK]"),
    "gpt-oss": (
        "<|channel|>analysis<|message|>",
        "<|end|><|start|>assistant<|channel|>final<|message|>",
    ),
}


def turns(extra: str = "") -> str:
    return (
        "{% for m in messages %}<{{ m.role }}>{{ m.content }}" + extra + "{% endfor %}<assistant>"
    )


MINICPM = f'{TOOLS}{{# <param name=" #}}{turns(ALL_CALLS)}{NO_THINKING}'
QWEN = [
    AddedToken(m, special=False) for m in ("<tool_call>", "</tool_call>", "<think>", "</think>")
]
QWEN4 = (
    "{% set effort = reasoning_effort | default('off' if enable_thinking is false else 'xhigh') %}"
    "{{ raise_exception('effort') if effort not in ('off', 'low', 'high', 'xhigh') }}"
    "{{ raise_exception('conflict') if enable_thinking is sameas (effort == 'off') }}"
    "Reasoning effort is set to {{ effort }}.{# <parameter= #}"
    f"{TOOLS}{turns(ALL_CALLS)}<think>"
    "{{ '</think>' if effort == 'off' else '\\n' }}"
)
"""This follows what vLLM and SGLang say of the template, which was not seen."""
FAMILIES: dict[str, tuple[str, list[Any]]] = {
    "qwen": (f"{TOOLS}<think><tool_call>{turns(ALL_CALLS)}", QWEN),
    "qwen-thinking": (f"{TOOLS}<tool_call>{turns(ALL_CALLS)}<think>\n", QWEN),
    "qwen-coder": (f"{TOOLS}<tool_call><parameter={turns(ALL_CALLS)}", QWEN),
    "qwen3.5": (f"{TOOLS}{NO_QUERY}<tool_call><parameter={turns(ALL_CALLS)}<think>\n", QWEN),
    "qwen4": (QWEN4, ["<tool_call>", "</tool_call>", "<think>", "</think>"]),
    "lfm": (
        f"List of tools: {TOOLS}{{# </think> #}}{turns()}",
        ["<|tool_call_start|>", "<|tool_call_end|>", *QWEN[2:]],
    ),
    "gemma": (GEMMA, ["<|tool_call>", "<tool_call|>", '<|"|>', "<|channel>", "<channel|>"]),
    "minicpm": (MINICPM, ["<function", "</function>", "<param", "</param>", *QWEN[2:]]),
    "minicpm-plain": (MINICPM, []),
    "plain-markers": (f"{TOOLS}<tool_call>{turns(ALL_CALLS)}{NO_THINKING}", []),
    "granite3.3": (f"{TOOLS}{{# <|tool_call|> <think> #}}{turns(ALL_CALLS)}", ["<|tool_call|>"]),
    "mistral": (f"{TOOLS}[TOOL_CALLS]{turns(ALL_CALLS)}", ["[TOOL_CALLS]"]),
    "mistral-named": (
        f"{TOOLS}[THINK][TOOL_CALLS][ARGS]{turns(ALL_CALLS)}",
        ["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]", "[THINK]", "[/THINK]"],
    ),
    "llama": (f"{TOOLS}Environment: ipython{turns(ONE_CALL)}", ["<|python_tag|>"]),
    "gpt-oss": (HARMONY, ["<|channel|>", "<|message|>", "<|start|>", "<|end|>", "<|constrain|>"]),
}
"""Template and added tokens; a plain string is a special token."""
NAMES = (*FAMILIES, "granite", "smollm2")


def derived(base: ModelText, store: Store, template: str, added: list[Any]) -> ModelText:
    """The vocabulary of `base` with more tokens and another template."""
    tokenizer = Tokenizer.from_str(base.tokenizer.to_str())
    tokenizer.add_tokens([AddedToken(t, special=True) if isinstance(t, str) else t for t in added])
    with store.lock():
        refs = [store.put(data.encode()) for data in (tokenizer.to_str(), template)]
    shape = replace(base.manifest.shape, vocab=tokenizer.get_vocab_size())
    return ModelText(
        replace(base.manifest, tokenizer=refs[0], chat_template=refs[1], shape=shape), store
    )


class Forbidden(Exception):
    """The mask did not let the model write what it wanted to."""


class CollectedAnswer:
    """Stands in for the engine and collects the events of one answer."""

    id = "x"
    requantized_experts = 0
    pausing = staticmethod(nullcontext)

    def __init__(self) -> None:
        self.text = self.reasoning = self.reason = self._name = ""
        self.calls: list[tuple[str, Any]] = []
        self.done: dict[str, Any] = {}
        self.counts = RequestCounts()
        self.events: list[Payload] = []

    def send(self, payload: Payload) -> None:
        self.events.append(payload)
        match payload:
            case requests.TextDelta(text):
                self.text += text
            case requests.Reasoning(text):
                self.reasoning += text
            case requests.CallBegun(name=name):
                self._name = name
            case requests.Arguments(text=text):
                self.calls.append((self._name, json.loads(text)))
            case requests.Done():
                self.done, self.reason = msgspec.to_builtins(payload), payload.finish_reason
            case requests.TokensSent() | Failure():
                pass
            case _:
                assert isinstance(payload, requests.PromptProgress | requests.DecodeProgress), (
                    payload
                )


def generated(
    text: ModelText, ask: GenerationRequest, step: Callable[..., int], context: Context = CONTEXT
) -> CollectedAnswer:
    """Runs all of a request but the layers: `step(sampler)` gives the next token."""
    heard, ask = CollectedAnswer(), replace(ask, temperature=0, repetition_penalty=1)
    request = request_for(ask, {}, text, context, 0, heard, heard)
    while not (reason := request._emit(step(request.sampler))):
        pass
    request.listener.done(request, reason)
    return heard


def scripted(
    text: ModelText, ask: GenerationRequest, output: str | list[int], context: Context = CONTEXT
) -> CollectedAnswer:
    """The answer of a model that wants to write `output` and stop. Raises Forbidden."""
    tokens = [
        *(text.tokens(output) if isinstance(output, str) else output),
        text.manifest.eos_tokens[-1],
    ]
    wanted = enumerate(tokens)

    def step(sampler: Any) -> int:
        (at, token), logits = next(wanted), np.zeros(text.manifest.shape.vocab, np.float32)
        logits[token] = 1
        if (chosen := sampler.choose(logits)) != token:
            raise Forbidden(text.decode(tokens[: at + 1]))
        return chosen

    return generated(text, ask, step, context)


def closing_bias(text: ModelText, bias: float) -> dict[int, float]:
    """Makes a random model end its strings, numbers and answers."""
    ends = '"', "'", '<|"|>', ",", "}", "]", ")", "<|end|>", "</think>", "<channel|>", "</param>"
    ids = [text.tokenizer.token_to_id(one) for one in ends]
    return {one: bias for one in (*ids, *text.manifest.eos_tokens) if one is not None}


def passage(name: object, words: int = 100) -> str:
    return f"q{name}q" + " the" * words
