"""Every call that a family's template prints is read back, and one slip never gives another."""

from random import Random

import pytest

from coeld.engine.serving.text.strings import FORMATS
from lab.sizes import sized
from tests.harness.chat_models import NAMES, Forbidden, scripted
from tests.harness.chat_requests import object_of, offering
from tests.harness.tool_calls import (
    CONSTRAINED,
    FORMATTED,
    LS,
    SHELL,
    TEXTS,
    printed,
    random_calls,
    slipped,
    written,
)

MARKUP = (
    "it's", "echo 'a b'", "f('a', 'b')", "[g('ä')]", "x.split(',')", '{"a": {"b": 1}}',
    "a</parameter>b", "<parameters>\n</parameters>\n</function>", "<parameter=other>\nx",
    "</function>\n</tool_call> ends it", "<tool_call> <think>a</think>", "<tool_call|>",
    '<param name="other">a</param>', "a]]>b", "<|tool_call_end|>", "[TOOL_CALLS]", "\n",
)  # fmt: skip


def check_printed(text, seed: str, write=printed) -> None:
    ask, calls = random_calls(Random(seed), text, (*TEXTS, *MARKUP))
    heard = written(text, ask, write(text, calls))
    assert (heard.calls, heard.text) == (calls, ""), f"seed={seed}: {heard.calls}, not {calls}"


def check_slip(text, seed: str) -> str:
    random = Random(seed)
    ask, calls = random_calls(random, text, TEXTS)
    output = slipped(random, text, calls)
    heard = written(text, ask, output, printed(text, calls))
    if heard.calls and not heard.text:
        assert heard.calls == calls, f"seed={seed}: {output!r} gave {heard.calls}"
        return "call"
    if heard.reason == "length":
        assert heard.done["incomplete_call"], f"seed={seed}"
        return "reported"
    assert "run" in heard.text, f"seed={seed}: without its beginning, a call stays visible as text"
    assert heard.calls in ([], calls[1:]), f"seed={seed}"
    return "text"


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("check", [check_printed, check_slip])
@pytest.mark.parametrize(
    "seeds", [range(3), pytest.param(range(3, sized(6, 40)), marks=pytest.mark.slow)]
)
def test_a_call_is_read_as_it_was_meant_or_not_at_all(family, name: str, check, seeds) -> None:
    for seed in seeds:
        check(family(name), f"{name} {seed}")


@pytest.mark.parametrize("value", ["ls", "x"])
@pytest.mark.parametrize("end", ["</parameter>\n", "\n", "\n</parameter1>\n", "\n  </parameter>\n"])
def test_a_damaged_closing_tag_is_mended(family, value: str, end: str) -> None:
    text = family("qwen3.5")
    output = printed(text, LS).replace(f"{value}\n</parameter>\n", value + end)
    for one in output, output.removesuffix("\n</tool_call>"):
        assert written(text, SHELL, one).calls == LS


@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [
        ("qwen", '"ls"', '"ls'),
        ("qwen", '"x"', '"x'),
        ("qwen", "ls", 'rm -r "old"'),
        ("qwen-coder", "ls", "a\n</parameter>\nb"),
        ("qwen-coder", "\n</parameter>\n<parameter=note>", "</parameter>\n<parameter=unknown>"),
        ("gpt-oss", '"x"', '"x'),
        ("lfm", "'ls'", "'ls"),
        ("lfm", "'x'", "'x"),
        ("gemma", 'ls<|"|>', "ls"),
        ("gemma", 'x<|"|>', "x"),
        ("minicpm", "ls", "<![CDATA[ls"),
        ("minicpm-plain", "ls</param>", "ls"),
    ],
)
def test_an_unclear_call_is_withheld_and_reported(family, name, right: str, wrong: str) -> None:
    heard = written(family(name), SHELL, printed(family(name), LS).replace(right, wrong))
    assert (heard.calls, heard.text, heard.reason) == ([], "", "length")
    assert heard.done["incomplete_call"]


@pytest.mark.parametrize("name", ["qwen-coder", "lfm", "gemma", "minicpm"])
def test_formats_and_patterns_are_enforced_in_each_notation(family, name: str) -> None:
    assert FORMATTED.keys() == FORMATS.keys()
    text = family(name)
    for schema, fits, wrong in CONSTRAINED:
        ask, calls = offering(object_of(v=schema)), [("run", {"v": fits})]
        assert scripted(text, ask, printed(text, calls)).calls == calls
        with pytest.raises(Forbidden):
            scripted(text, ask, printed(text, [("run", {"v": wrong})]))
