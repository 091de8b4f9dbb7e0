"""The parsers of tool calls and reasoning take any text in any pieces, in every dialect."""

from itertools import islice

import pytest
from starlette.responses import JSONResponse

from coeld.engine.serving.text.tokenizer import ModelText
from coeld.store.store import Store
from coeld.wire.requests import Arguments, CallBegun
from lab.sizes import sized
from tests.fuzz.grammars import examples
from tests.fuzz.outputs import DIALECTS, answer_cases, check_answer, check_parser, parser_cases
from tests.harness.chat_models import FAMILIES, derived
from tests.harness.protocols import exchange_of

NUMBER = {"type": "object", "properties": {"a": {"type": "number"}}}


def printed(strategy, seed: int, count: int):
    for example in islice(examples(strategy, seed), count):
        print(ascii(example))
        yield example


@pytest.fixture
def text_of(tiny, tiny_store, tmp_path):
    return lambda name: derived(ModelText(tiny, tiny_store), Store(tmp_path), *FAMILIES[name])


@pytest.mark.parametrize(("seed", "dialect"), [*enumerate(DIALECTS)])
def test_any_text_in_any_pieces_is_parsed(seed: int, dialect: str) -> None:
    cases = printed(parser_cases(dialect), seed, sized(40, 1000))
    assert sum(check_parser(**case) for case in cases), "no example had a call"


def test_any_text_that_a_model_insists_on_is_masked_or_mended(text_of) -> None:
    calls = 0
    for seed, text in enumerate(map(text_of, FAMILIES)):
        cases = printed(answer_cases(text.dialect), seed, sized(6, 200))
        calls += sum(check_answer(text, **case) for case in cases)
    assert calls


@pytest.mark.parametrize(
    ("dialect", "output"),
    [
        ("MISTRAL_NAMED", '[TOOL_CALLS]f[ARGS]{"a": NaN}'),
        ("QWEN_CODER", "<function=f>\n<parameter=a>\nx\n</parameter>\n</function>"),
        ("LFM", "<|tool_call_start|>[f(a=01)]"),
    ],
)
def test_arguments_that_are_not_json_make_no_call(dialect: str, output: str) -> None:
    assert not check_parser(dialect, output, [], NUMBER, None, [])


@pytest.mark.parametrize(("written", "sent"), [("1e999", "e+308"), (r'"\ud83d"', "\ufffd")])
@pytest.mark.parametrize("protocol", ["anthropic", "ollama"])
def test_any_json_arguments_can_be_sent_as_an_object(protocol, written, sent) -> None:
    exchange = exchange_of(protocol, {"messages": [{"role": "user", "content": "Hi"}]})
    exchange.take(CallBegun(0, "id", "f"))
    exchange.take(Arguments(0, f'{{"a": {written}}}'))
    assert sent in JSONResponse(exchange.whole()).body.decode()
