"""An answer that is interrupted at any token continues with nothing lost or repeated."""

import pytest
from msgspec.structs import replace

from coeld.engine.serving.text.prompts import prompt_of
from coeld.wire.requests import GenerationRequest, Message, OutputFormat
from tests.harness.chat_models import REASONING_MARKS, scripted
from tests.harness.chat_requests import QUESTION

REASONING, CONTENT = "They mean\n\nthe Swiss one.", "It is Bern."


def continuing(reasoning: str, content: str = "") -> GenerationRequest:
    begun = Message(role="assistant", content=content, reasoning=reasoning)
    return GenerationRequest(messages=(QUESTION, begun), continue_final=True)


@pytest.mark.parametrize("name", REASONING_MARKS)
def test_the_model_reads_what_it_wrote_and_the_client_gets_the_rest(family, name: str) -> None:
    text, (opening, closing) = family(name), REASONING_MARKS[name]
    first = prompt_of(text, GenerationRequest(messages=(QUESTION,)))
    whole = first + opening + REASONING + closing + CONTENT
    cuts = ("They", ""), ("They mean", ""), (REASONING, ""), (REASONING, "It is")
    for reasoning, content in cuts:
        ask = continuing(reasoning, content)
        prompt = prompt_of(text, ask)
        assert whole.startswith(prompt)
        rest = scripted(text, ask, whole.removeprefix(prompt))
        assert (reasoning + rest.reasoning, content + rest.text) == (REASONING, CONTENT)


def test_structured_output_follows_continued_reasoning(family) -> None:
    ask = replace(continuing("They"), form=OutputFormat(kind="json_schema", value={}))
    rest = scripted(family("qwen"), ask, " ask.</think>{}")
    assert (rest.reasoning, rest.text) == (" ask.", "{}")


def test_continued_reasoning_holds_no_control_tokens(family) -> None:
    text = family("gpt-oss")
    end = text.tokenizer.token_to_id("<|end|>")
    plain, marked = (text.tokens(prompt_of(text, continuing(one))) for one in ("a", "a<|end|>"))
    assert plain.count(end) == marked.count(end)


def test_a_model_that_does_not_reason_continues_only_the_text(family) -> None:
    prompt = prompt_of(family("smollm2"), continuing(REASONING, "It is"))
    assert prompt.endswith("assistant\nIt is")
