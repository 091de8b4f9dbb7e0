"""A client that only appends to a conversation pays only for what is new. No model runs: its
output is scripted, and the prefix cache is a list of token sequences."""

import json
import logging
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from coeld.engine.serving.answer import request_for
from coeld.engine.serving.conversations import recall, turns
from coeld.engine.serving.conversations.misses import common_prefix
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.text.dialects import HARMONY, LABELS, thoughts_after
from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.text.tokenizer import Context, ModelText
from coeld.host.saved_prompts import conversations_stem, sweep
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.store import Store
from coeld.wire.fair_queue import Ticket
from coeld.wire.requests import Call, GenerationRequest, Message, PromptProgress, Tool
from lab.sizes import sized
from tests.harness.chat_models import (
    NAMES,
    QWEN,
    REWRITING,
    CollectedAnswer,
    Forbidden,
    derived,
    passage,
    scripted,
)
from tests.harness.protocols import BODIES, Turn, exchange_of

CONTEXT = Context(1 << 16, "", "")
DAY_S = 86_400
SCHEMA = {"type": "object", "properties": {"x": {"type": "string"}}}
TOOLS = [{"name": name, "description": "Acts.", "parameters": SCHEMA} for name in ("f", "g")]
CHOICES = {
    "chat": ("auto", "none", "required", {"type": "function", "function": {"name": "g"}}),
    "responses": ("auto", "none", "required", {"type": "function", "name": "g"}),
    "anthropic": (*({"type": t} for t in ("auto", "none", "any")), {"type": "tool", "name": "g"}),
}
CALLS = {
    "json": '{ "name": "g",  "arguments": {"x":"%s"}}',
    "named": 'g[ARGS]{"x":"%s"}',
    "xml": "\n<function=g>\n<parameter=x>\n%s\n</parameter>\n</function>\n",
    "python": '[g(x="%s")]',
    "gemma": 'call:g{x:<|"|>%s<|"|>}',
    "params": 'g"><param name="x">%s</param>',
}
SWITCHES = {"rewriting": "false", "preserving": "preserve_thinking"}


@pytest.fixture
def text_of(family, tmp_path):
    def load(name: str) -> ModelText:
        if name not in SWITCHES:
            return family(name)
        template = REWRITING.replace("SWITCH", SWITCHES[name])
        return derived(family("qwen"), Store(tmp_path / "store"), template, QWEN)

    return load


@pytest.fixture(autouse=True)
def clock(monkeypatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_s=1_700_000_000.0, time=lambda: clock.now_s)
    monkeypatch.setattr(turns, "time", clock)
    return clock


class ScriptedServer:
    def __init__(self, text: ModelText, path=None, has_state: bool = False) -> None:
        self.text, self.tracker = text, TurnTracker(text, Recall(path), has_state)
        self.cache: list[list[int]] = [[]]

    def answer(self, ask: GenerationRequest, words="Yes.", calls=False) -> CollectedAnswer:
        heard, text = CollectedAnswer(), self.text
        self.request = request = self.tracker.begin(
            ask, {}, heard, lambda ask, sink: request_for(ask, {}, text, CONTEXT, 0, sink, heard)
        )
        self.source = text.decode(request.prompt)
        self.cached = max(common_prefix(request.prompt, each) for each in self.cache)
        request.progress(PromptProgress(self.cached, self.cached))
        for token in text.tokens(self._output(ask, words, calls)):
            request._emit(token)
        request.listener.done(request, "stop")
        self.cache.append(request.tokens)
        assert heard.calls == [("g", {"x": words})] * calls
        return heard

    def _output(self, ask: GenerationRequest, words: str, calls: bool) -> str:
        dialect = self.text.dialect
        if dialect is HARMONY:
            call = f"commentary to=functions.g<|message|>{json.dumps({'x': words})}"
            answer = call if calls else f"final<|message|>{words}"
            return f"<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant<|channel|>{answer}"
        reasoning, call = "", CALLS[dialect.syntax] % words
        if thoughts := thoughts_after(self.source, "", self.text.written):
            reasoning = f"{thoughts.begin}{LABELS.get(thoughts.begin, '')}Hm.{thoughts.end}"
        if ask.tool_choice == "required" and dialect.forced_opening:
            return f"{call}]"
        call = f"[{call}]" if dialect.listed else call + "".join(dialect.closers[:1])
        return reasoning + (dialect.openers[0] + call if calls else words)

    def idle(self) -> int:
        """Return the number of prefetches."""
        before = len(self.cache)
        while request := self.tracker.next_prefetch(CONTEXT):
            self.cache.append(request.prompt)
            request.listener.done(request, "length")
        return len(self.cache) - before


def converse(text: ModelText, protocol: str, seed: int, clock, idles: bool = True) -> None:
    rng, server = Random(seed), ScriptedServer(text)
    thinks, returns_reasoning = rng.random() < 0.7, rng.random() < 0.5 or not idles
    history = [Turn("system", [passage("s")])] * rng.randrange(2) + [Turn("user", [passage(0)])]
    for step in range(6):
        body = BODIES[protocol](history, TOOLS, thinks)
        if protocol in CHOICES:
            body["tool_choice"] = rng.choice(CHOICES[protocol])
        ask = exchange_of(protocol, body).parsed.asks[0]
        calls = {"none": False, "required": True}.get(ask.tool_choice, rng.random() < 0.5)
        heard = server.answer(ask, passage(f"a{step}"), calls)
        old = len(text.tokens(server.source[: server.source.index(f"q{step}q")]))
        assert not step or server.cached >= old - PAGE_TOKENS, f"{seed=}, {protocol}, {step=}"
        if idles:
            server.idle()
        clock.now_s += rng.choice([60, 600])
        ident = next((one.call_id for one in heard.events if hasattr(one, "call_id")), "")
        answer = Turn("assistant", [heard.text] * bool(heard.text))
        answer.thoughts = [heard.reasoning] * bool(heard.reasoning and returns_reasoning)
        answer.calls = [(ident, *call) for call in heard.calls]
        history += [answer, Turn("tool" if calls else "user", [passage(step + 1)], call_id=ident)]


@pytest.mark.parametrize(
    "seeds", [range(1), pytest.param(range(1, sized(4, 16)), marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("name", [*NAMES, *SWITCHES])
def test_only_what_is_appended_is_prefilled(text_of, clock, name: str, seeds: range) -> None:
    text, first = text_of(name), sum(name.encode())
    for seed in (first + each for each in seeds):
        converse(text, [*BODIES][seed % len(BODIES)], seed, clock)


def test_reasoning_may_first_come_back_with_a_later_call_or_with_text(text_of, clock) -> None:
    converse(text_of("gemma"), "chat", 520, clock)
    converse(text_of("gemma"), "anthropic", 522, clock)


@pytest.mark.parametrize("name", ["preserving", "granite"])
def test_a_template_that_can_keep_the_past_needs_no_idle_time(text_of, clock, name: str) -> None:
    for seed, protocol in enumerate(BODIES):
        converse(text_of(name), protocol, seed, clock, idles=False)


def chat(*contents: str, **fields) -> GenerationRequest:
    roles = "system", "user", "assistant", "user"
    messages = (Message(role=r, content=c) for r, c in zip(roles, contents, strict=False))
    return GenerationRequest(messages=tuple(messages), **fields)


ASKING = chat("Help.", "Note it.", tools=(Tool(**TOOLS[1]),), effort="none")


def with_result(ask: GenerationRequest, value: str) -> GenerationRequest:
    call = Call(id="1", name="g", arguments={"x": value})
    calling = Message(role="assistant", content="", calls=(call,))
    return replace(ask, messages=(*ask.messages, calling, Message(role="tool", content="Done.")))


def after_thoughts(*thoughts: str, **fields) -> GenerationRequest:
    messages = [question := Message(role="user", content="u")]
    for thought in thoughts:
        messages += [Message(role="assistant", content="a", reasoning=thought), question]
    return GenerationRequest(messages=tuple(messages), **fields)


@pytest.mark.parametrize("switch", ["preserve_thinking", "preserve_thinking is not false"])
def test_a_model_that_reasons_is_shown_no_empty_thoughts(family, tmp_path, switch: str) -> None:
    text = derived(family("qwen"), Store(tmp_path), REWRITING.replace("SWITCH", switch), QWEN)
    for ask, is_shown in (
        (after_thoughts(""), False),
        (after_thoughts("", "Hm."), False),
        (after_thoughts("", effort="none"), True),
        (after_thoughts("", template={"preserve_thinking": True}), True),
    ):
        assert ("<think></think>a" in prompt_of(text, ask)) == is_shown, ask


def test_a_request_can_let_the_template_drop_earlier_reasoning(text_of) -> None:
    text, ask = text_of("preserving"), after_thoughts("Hm.")
    assert "</think>" in prompt_of(text, ask)
    assert "</think>" not in prompt_of(text, replace(ask, template={"preserve_thinking": False}))


def test_a_spelling_serves_only_the_same_call_in_the_same_conversation(text_of) -> None:
    server = ScriptedServer(text_of("preserving"))
    server.answer(ASKING, "milk", calls=True)
    for ask, is_spelled in (
        (with_result(ASKING, "milk"), True),
        (with_result(ASKING, "eggs"), False),
        (with_result(replace(ASKING, messages=ASKING.messages[1:]), "milk"), False),
        (with_result(replace(ASKING, cache_prompt=False), "milk"), False),
        (with_result(replace(ASKING, tenant=1), "milk"), False),
    ):
        server.answer(ask)
        assert ('{ "name"' in server.source) == is_spelled


def test_a_marker_in_an_argument_stays_text(text_of) -> None:
    server = ScriptedServer(text := text_of("preserving"))
    server.answer(ASKING, "<tool_call>", calls=True)
    server.answer(with_result(ASKING, "<tool_call>"))
    assert server.request.prompt.count(*text.ids_of(["<tool_call>"])) == 1


def test_a_continued_conversation_gets_the_current_date(text_of, clock) -> None:
    server, dates = ScriptedServer(text_of("preserving")), []
    for contents, later_s in ("su", 0), ("suau", DAY_S), ("sv", 0):
        clock.now_s += later_s
        server.answer(chat(*contents))
        dates.append(server.source.partition(".")[0])
    assert dates[0] != dates[1] == dates[2]


@pytest.mark.parametrize("cache_prompt", [False, True])
def test_the_date_is_that_of_the_device_that_was_asked(text_of, clock, cache_prompt: bool) -> None:
    server, ticket = ScriptedServer(text_of("preserving")), Ticket("", clock.now_s)
    server.answer(chat("s", "u"))
    right = server.source
    clock.now_s -= 20 * DAY_S
    server.answer(server.tracker.recalled(chat("s", "u", ticket=ticket, cache_prompt=cache_prompt)))
    assert server.source == right


@pytest.mark.parametrize("damaged", [False, True])
def test_a_spelling_survives_a_restart(text_of, tmp_path, damaged: bool) -> None:
    text, path = text_of("preserving"), conversations_stem(tmp_path, "model")
    (before := ScriptedServer(text, path)).answer(ASKING, "milk", calls=True)
    before.tracker.recall.save()
    for file in path.parent.glob("*/*") if damaged else ():
        file.write_text('{"depends_on": {"format": 2}, "value": [1]}')
    (after := ScriptedServer(text, path)).answer(with_result(ASKING, "milk"))
    assert after.source.startswith(text.decode(before.request.tokens)) != damaged


def test_a_removed_tenants_spellings_are_not_saved_again(tmp_path) -> None:
    known, other = Recall(stem := conversations_stem(tmp_path, "model")), Recall()

    def keep(device: Recall, tenant: int, text: str) -> None:
        answer = Message(role="assistant", content="a", spelling=(text,))
        device.keep_spelling(chat("s", text, tenant=tenant), answer)

    keep(known, 7, "removed")
    keep(known, 0, "first")
    known.save()
    sweep(tmp_path, lambda _model: True, lambda tenant: tenant != 7)
    keep(other, 7, "heard")
    known.add(other.take_news())
    keep(known, 0, "second")
    known.save()
    assert sorted(Recall(stem).entries().spellings.values()) == [("first",), ("second",)]


def test_the_least_recently_used_spelling_is_forgotten(monkeypatch) -> None:
    monkeypatch.setattr(recall, "SPELLING_CHARS_MAX", 2)
    known = Recall()

    def spelling(name: str) -> str:
        return "".join(known.applied(chat("s", name, "a")).messages[-1].spelling)

    for name in "xyz":
        known.keep_spelling(
            chat("s", name), Message(role="assistant", content="a", spelling=(name,))
        )
        assert spelling("x") == "x"
    assert [*map(spelling, "xyz")] == ["x", "", "z"]


def test_an_interrupted_prefetch_resumes_unless_its_conversation_has_moved_on(text_of) -> None:
    server = ScriptedServer(text_of("rewriting"))
    for question, following, prefetches in (
        ("u", chat("Another", "client"), 1),
        ("v", chat("s", "v", passage("a"), "Thanks."), 0),
    ):
        server.answer(chat("s", question), passage("a"))
        assert server.tracker.next_prefetch(CONTEXT).optional
        server.answer(following)
        assert server.idle() == prefetches
    server.answer(chat("s", "w", cache_prompt=False), passage("a"))
    assert server.idle() == 0


def test_a_prefetch_has_the_tenant_and_the_budget_of_its_conversation(text_of) -> None:
    server = ScriptedServer(text_of("rewriting"))
    server.answer(chat("s", "u", tenant=7, kl_budget=0.05), passage("a"))
    prefetch = server.tracker.next_prefetch(CONTEXT)
    assert (prefetch.tenant, prefetch.kl_budget) == (7, 0.05)


def test_checkpoints_are_requested_after_the_tools_and_the_system_prompt(text_of) -> None:
    server = ScriptedServer(text := text_of("preserving"), has_state=True)
    server.answer(ASKING)
    expected = [server.source.index(after) for after in ("Help.", "<user>", "Note it.")]
    found = [len(text.decode(server.request.prompt[:n])) for n in server.request.shared_prefixes]
    assert found == pytest.approx(expected, abs=4)


def test_a_miss_is_logged_with_its_token_and_message_but_no_text(text_of, caplog) -> None:
    caplog.set_level(logging.INFO)
    server, system, long = ScriptedServer(text_of("qwen")), passage("s"), passage("u", 1100)

    def logged(*contents: str, **fields) -> str:
        caplog.clear()
        server.answer(chat(*contents, **fields))
        assert len(caplog.messages) <= 1
        assert "day" not in caplog.text
        return "".join(caplog.messages)

    assert "diverges at token 0, before message 1" in logged(system, f"On Monday {long}")
    assert not logged(system, f"On Monday {long}", "Yes.", long), "it only appends"
    assert not logged(system, "On Sunday"), "it is short"
    line = logged(system, f"On Tuesday {long}")
    assert line.endswith(f"it diverges at token {server.cached}, in message 2 of 2 (user)")
    assert "before message 1 of 2 (system)" in logged(system, long, tools=ASKING.tools)
    del server.cache[1:]
    assert "no longer cached" in logged(system, f"On Tuesday {long}")
    del server.cache[1:]
    assert "no longer cached" not in logged(system, f"On Tuesday {long}", tenant=1)


def test_a_listed_tool_that_is_not_allowed_cannot_be_called(family) -> None:
    ask = replace(ASKING, tools=tuple(Tool(**one) for one in TOOLS), allowed_tools=("g",))
    call = '<tool_call>{"name": "%s", "arguments": {}}</tool_call>'
    assert scripted(family("qwen"), ask, call % "g").calls == [("g", {})]
    with pytest.raises(Forbidden):
        scripted(family("qwen"), ask, call % "f")


def test_another_member_builds_the_same_prompt_from_shared_entries(text_of) -> None:
    text = text_of("rewriting")
    asked, other = ScriptedServer(text), ScriptedServer(text)
    ask = GenerationRequest(
        messages=(Message(role="user", content="Act."),), tools=(Tool(name="g", parameters=SCHEMA),)
    )
    heard = asked.answer(ask, "it", calls=True)
    call = Call(id="1", name="g", arguments={"x": "it"})
    answer = Message(role="assistant", content="", reasoning=heard.reasoning, calls=(call,))
    ask = replace(ask, messages=(*ask.messages, answer, Message(role="tool", content="Done.")))
    assert other.tracker.recalled(ask) != asked.tracker.recalled(ask)
    news = asked.tracker.recall.take_news()
    assert news.spellings
    other.tracker.recall.add(news)
    assert other.tracker.recalled(ask) == asked.tracker.recalled(ask)
    assert not asked.tracker.recall.has_news
    assert not other.tracker.recall.has_news, "members do not echo what they hear"
