"""A marker that a model only mentions stays where it was written, in every family."""

from os.path import commonprefix
from random import Random

import numpy as np
import pytest
from jsonschema import validate
from msgspec.structs import replace

from coeld.engine.serving.text.dialects import FUNCTION, MARKS
from coeld.engine.serving.text.masks import Masking
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.store.capabilities import THINKING
from coeld.wire.requests import GenerationRequest, Message
from lab.sizes import sized
from tests.harness.chat_models import NAMES, REASONING_MARKS, generated, scripted
from tests.harness.chat_requests import ASK, QUESTION, formed, object_of, offering
from tests.harness.interrupted_answers import check_cuts, writing
from tests.harness.tool_calls import printed

SCHEMA = object_of("on", on={"type": "boolean"})
TOOLS = offering(SCHEMA)
CALLS = [("run", {"on": True})]
REASONERS = REASONING_MARKS | {
    "qwen4": ("", "</think>"),
    **dict.fromkeys(("minicpm", "minicpm-plain", "plain-markers"), ("<think>", "</think>")),
}
CALLERS = [name for name in NAMES if name != "gpt-oss"]
SLOW = pytest.mark.slow


def spelled(text: ModelText, said: str) -> list[int]:
    """Return ordinary tokens, as a model reads them in a message."""
    return text.tokens(text.escaper.escaped(said))


def opening(text: ModelText) -> list[int]:
    """Return what the model must write before its answer."""
    if text.dialect.syntax == "harmony":
        return text.tokens("<|channel|>final<|message|>")
    return text.tokens("</think>" if "<assistant><think>" in text.written else "")


def call_of(text: ModelText, name: str = "run") -> str:
    call = printed(text, [(name, {"on": True})]).removeprefix("</think>\n\n")
    return call if call.startswith(text.dialect.openers) else text.dialect.openers[0] + call


def check_text(text: ModelText, ask: GenerationRequest, tokens: list[int]) -> None:
    heard = scripted(text, ask, [*opening(text), *tokens])
    found = heard.reasoning, heard.text, heard.calls, heard.reason
    assert found == ("", text.decode(tokens), [], "stop")


@pytest.mark.parametrize("name", NAMES)
def test_the_parser_and_the_grammar_know_the_same_tokens(family, name: str) -> None:
    text = family(name)
    masking = text.masking or Masking(text.tokenizer, text.manifest.shape.vocab, text.eos_tokens)
    assert text.marks == masking.marks.keys()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    "ask", [ASK, TOOLS, pytest.param(replace(TOOLS, tool_choice="none"), marks=SLOW)]
)
def test_every_spelled_marker_is_text(family, name: str, ask: GenerationRequest) -> None:
    text = family(name)
    marks = sorted(MARKS if ask is ASK else {*text.dialect.openers, *text.dialect.closers})
    said = "".join(f"Write `{mark}`, the {mark} tag. " for mark in marks) + "So <|end|> ends."
    check_text(text, replace(ask, repetition_guard=False), spelled(text, said))


@pytest.mark.parametrize("name", CALLERS)
@pytest.mark.parametrize("write", [spelled, ModelText.tokens])
@pytest.mark.parametrize(
    "sentence",
    [
        "{0} is a tag, and {0}{1} is empty, unlike {0}...{1} or `{0}{{}}{1}`. It is {0}",
        pytest.param('`{0}` or {0}\nand {1} or ({0}), "{0}": {0} `{0}`', marks=SLOW),
    ],
)
def test_an_opener_in_prose_is_text(family, name: str, write, sentence: str) -> None:
    text = family(name)
    for opener in text.dialect.openers:
        closers = text.dialect.closers if opener != FUNCTION else ()
        check_text(text, TOOLS, write(text, sentence.format(opener, *closers, "")))


@pytest.mark.parametrize("name", CALLERS)
def test_a_quoted_call_is_text_and_a_real_one_may_follow(family, name: str) -> None:
    text = family(name)
    said = spelled(text, f"The log has {call_of(text, 'other')} in it.")
    if name not in ("qwen-coder", "qwen3.5"):  # their inner tag is an opener too
        said += spelled(text, f" Write `{call_of(text)}`.")
    said += text.tokens(f" The {text.dialect.openers[0]} tag, as in `ls`")
    tokens = [*opening(text), *said, *text.tokens(call_of(text))]
    ask = replace(TOOLS, stream=True, temperature=0, repetition_penalty=1)
    content, _, _, _, names, done = check_cuts(text, ask, writing(text, tokens), len(tokens) // 2)
    assert (content, names, done.finish_reason) == (text.decode(said), ["run"], "tool_calls")


@pytest.mark.parametrize("name", ["qwen", "qwen-coder", "lfm", "gemma", "mistral"])
def test_a_spelled_call_counts_at_the_start_of_the_answer(family, name: str) -> None:
    text = family(name)
    opener, call = text.dialect.openers[0], call_of(text)
    tokens = [*spelled(text, opener), *text.tokens(call.removeprefix(opener))]
    assert scripted(text, TOOLS, tokens).calls == CALLS


@pytest.mark.parametrize("name", ["qwen", "lfm", "mistral"])
def test_an_openers_token_may_be_mentioned_while_calls_are_forbidden(family, name: str) -> None:
    text = family(name)
    said = "It is `{0}`, the {0} tag.".format(text.dialect.openers[0])
    check_text(text, replace(TOOLS, tool_choice="none"), text.tokens(said))


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("ask", [ASK, pytest.param(TOOLS, marks=SLOW)])
def test_a_sentence_may_begin_with_a_marker_of_reasoning(family, name: str, ask) -> None:
    text = family(name)
    for begin in THINKING if ask is ASK else ["<think>"]:
        check_text(text, ask, spelled(text, f"{begin} is an XML tag."))


def test_a_model_without_reasoning_keeps_what_looks_like_it(family) -> None:
    text = family("smollm2")
    check_text(text, ASK, text.tokens("<think>\nHm.\n</think>\n\nYes."))


def test_a_sentence_about_reasoning_is_continued_as_text(family) -> None:
    text, begun = family("smollm2"), Message(role="assistant", content="<think> is an")
    ask = replace(ASK, messages=(QUESTION, begun), continue_final=True)
    check_text(text, ask, text.tokens(" XML tag."))


def test_a_token_begins_reasoning_that_the_template_does_not_know_unless_it_is_a_word(family):
    text = family("qwen-coder")
    check_text(text, ASK, text.tokens("<think> is a tag, and `</think>` too."))
    check_text(text, TOOLS, text.tokens("The <think> tag, and `</think>` too."))
    heard = scripted(text, ASK, "<think>\nHm.</think>Yes.")
    assert (heard.reasoning, heard.text) == ("Hm.", "Yes.")


@pytest.mark.parametrize("name", REASONERS)
@pytest.mark.parametrize(
    "ask", [TOOLS, *(pytest.param(one, marks=SLOW) for one in (ASK, formed(SCHEMA)))]
)
def test_reasoning_goes_on_after_a_mention_and_each_token_counts(family, name: str, ask) -> None:
    text, (begin, end) = family(name), REASONERS[name]
    thought = spelled(text, f"Küche 🙂 \n\n\nA stray `{end}` tag")
    for opener in text.dialect.openers:
        thought += text.tokens(f", the {opener} tag") + spelled(text, f", {call_of(text, 'f')} so")
    thought += text.tokens(" `x`")
    answer = '{"on":true}' if name == "gpt-oss" else '{"on": true}'
    tokens = [*text.tokens(begin), *thought, *text.tokens(end + answer)]
    ask = replace(ask, stream=True, temperature=0, repetition_penalty=1)
    content, reasoning, *_, done = check_cuts(text, ask, writing(text, tokens), len(tokens) // 2)
    assert (reasoning, content) == (text.decode(thought), answer)
    assert done.reasoning_tokens == len(thought)


def test_a_call_that_ends_reasoning_is_not_counted_as_reasoning(family) -> None:
    text = family("qwen")
    heard = scripted(text, TOOLS, f"<think>\nHm. \n{call_of(text)}")
    assert (heard.calls, heard.done["reasoning_tokens"]) == (CALLS, len(text.tokens("\nHm. \n")))


def test_granites_closing_tag_is_dropped_only_at_the_end(family) -> None:
    said = "It ends with </response> as usual."
    heard = scripted(family("granite3.3"), ASK, f"<think>Hm.</think><response>{said}</response>")
    assert (heard.reasoning, heard.text) == ("Hm.", said)


@pytest.mark.parametrize("name", CALLERS)
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, sized(20, 300)), marks=SLOW)])
def test_the_parser_sees_a_call_exactly_where_the_grammar_enforces_one(family, name, seeds) -> None:
    """After any mix of markers, a call with a wrong value is either text or corrected."""
    text = family(name)
    marks = [*text.dialect.openers * 3, *text.dialect.closers, "<think>", "</think>"]
    words = [*marks, " ", "\n", " `", "`", " a", ".", "Hm"]
    wrong = call_of(text).replace("true", "7").replace("True", "7")
    for seed in seeds:
        random = Random(f"{name} {seed}")
        pieces = [*random.choices(words, k=random.randrange(6)), wrong]
        tokens = [
            one
            for piece in pieces
            for one in random.choice([spelled, ModelText.tokens])(text, piece)
        ]
        tokens = [*opening(text) * random.randrange(2), *tokens]
        wanted, chosen, noise = iter(tokens), [], np.random.default_rng(seed)

        def step(sampler, wanted=wanted, chosen=chosen, noise=noise) -> int:
            logits = noise.random(text.manifest.shape.vocab, np.float32)
            logits[next(wanted, text.eos_tokens[-1])] = 2
            chosen.append(sampler.choose(logits))
            return chosen[-1]

        heard = generated(text, replace(TOOLS, max_tokens=len(tokens) + 1), step)
        for _, arguments in heard.calls:
            validate(arguments, SCHEMA)
        agreed = len(commonprefix([chosen, tokens]))  # noqa: RUF071
        if agreed == len(tokens):
            assert "7" in heard.reasoning + heard.text, f"seed={seed}"
        elif "7" in text.decode([tokens[agreed]]):
            assert heard.calls or heard.done["incomplete_call"], f"seed={seed}"
