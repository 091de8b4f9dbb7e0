"""Answers to conversations, with tools, thoughts and given forms: how they begin, how they are
read, and what they are kept to.
"""

from typing import Final

from msgspec.structs import replace

from coeld.asking import Ask, Form, Tool
from coeld.engine.answer import Teller, Way
from coeld.engine.conversation import offered
from coeld.engine.dialects import HARMONY, HERMES, THINKING, Expected, Thoughts
from coeld.engine.grammars import grammar_of
from coeld.engine.masks import Mask, Masking, in_lark
from coeld.engine.prompts import prefill_of, prompt_for
from coeld.engine.reading import Reader
from coeld.engine.schemas import best_effort, enforceable, resolved
from coeld.engine.text import Context, Text
from coeld.errors import BadRequest

NO_ARGUMENTS: Final = {"type": "object", "properties": {}}


def way_of(text: Text, ask: Ask, context: Context, teller: Teller) -> Way:
    """Raises BadRequest, ContextTooLong."""
    prompt = prompt_for(text, ask, context)
    try:
        expected = _expected(text, ask, prompt.source)
        rules = _mask(text, expected, teller) if expected.tools or expected.form else None
    except RecursionError:
        param = "response_format" if ask.form else "tools"
        raise BadRequest(f"{param}: a schema is nested too deeply. Flatten it.", param) from None
    reader = None if ask.messages is None else Reader(expected)
    before = prompt.tokens if reader is None or prefill_of(ask) else ()
    return Way(prompt.tokens, text.stream(ask.stop, reader, before), rules, prompt.dropped_messages)


def _expected(text: Text, ask: Ask, prompt: str) -> Expected:
    form = _enforceable_form(ask.form) if ask.form else None
    if ask.messages is None:
        return Expected(HERMES, form=form)
    required = bool(ask.tools) and ask.tool_choice == "required"
    if prefill_of(ask) and (form or required):
        raise BadRequest(
            "A final assistant message cannot be continued with structured output or a required "
            "tool call. Remove one of them.",
            "messages",
        )
    if prefill_of(ask) and text.dialect is HARMONY:
        return Expected(HARMONY)  # already in the final channel, which holds no calls
    # A model that was not trained on tools, and is forced to call one, may never stop calling.
    default = text.knows_tools or not required
    parallel = default if ask.parallel_calls is None else ask.parallel_calls
    tools = tuple(_enforceable_tool(tool, required) for tool in offered(ask))
    thoughts = _thoughts(text, prompt, ask)
    return Expected(
        text.dialect, tools, required, parallel and text.dialect.parallel, form, thoughts
    )


def _enforceable_form(form: Form) -> Form:
    if form.kind != "json_schema":
        return in_lark(form)
    schema = {"type": "object"} if form.value == {} else form.value
    return replace(form, value=enforceable(schema, form.strict, "response_format", "the schema"))


def _enforceable_tool(tool: Tool, required: bool) -> Tool:
    schema = tool.parameters or NO_ARGUMENTS
    if resolved(schema, schema).get("type") != "object":
        schema = schema | {"type": "object"}
    if tool.strict or required:
        subject = f"the schema of {tool.name!r}"
        return replace(tool, parameters=enforceable(schema, tool.strict, "tools", subject))
    return replace(tool, parameters=best_effort(schema))


def _thoughts(text: Text, prompt: str, ask: Ask) -> Thoughts | None:
    """How the model thinks in answer to this prompt, if it does."""
    prefill, prompt = prefill_of(ask), prompt.rstrip()
    for begin, end in THINKING.items():
        if prompt.endswith(begin) or (prefill.startswith(begin) and end not in prefill):
            return Thoughts("", end)
        if begin in text.written and not (prefill or prompt.endswith(end) or ask.effort == "none"):
            return Thoughts(begin, end)
    return None


def _mask(text: Text, expected: Expected, teller: Teller) -> Mask:
    """What keeps an answer to the form that is asked for, and calls to the schemas of their tools.
    Raises BadRequest."""
    if text.masking is None:
        vocab, ends = text.manifest.shape.vocab, text.manifest.eos_tokens
        with teller.pausing():
            text.masking = Masking(text.tokenizer, vocab, ends)
    grammar = grammar_of(expected, text.masking.marks)
    return Mask(text.masking, grammar, "response_format" if expected.form else "tools")
