"""Parses a request's tools, and the form that its answer must have. Pure.

One option may have several names: OpenAI's, llama.cpp's and vLLM's, whose clients send theirs.
"""

import json
from collections.abc import Callable, Iterator
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct

from coeld.agent.api.openai.budgets import BUDGET_FIELDS, Budget, BudgetMessage, first_budget
from coeld.agent.api.openai.nulls import Fields, Schema
from coeld.constraint_limits.limits import SYMBOLS
from coeld.errors import BadRequest
from coeld.wire.requests import Effort, OutputFormat, Tool

NAME_CHARS: Final = r"\A[\w.:/-]{1,128}\Z"
ToolName = Annotated[str, Meta(pattern=NAME_CHARS)]
Choices = Annotated[list[str], Meta(max_length=SYMBOLS.most)]


class Function(Struct):
    """Describes a function that the model may call."""

    name: ToolName
    description: str | None = None
    parameters: Schema | None = None
    strict: bool | None = None


class GivenTool(Struct):
    """Holds an entry of `tools`."""

    type: Literal["function"]
    function: Function


class FunctionName(Struct):
    """Refers to a function by its name."""

    name: str


class Allowed(Struct):
    """Restricts the model to some of the tools."""

    tools: list[Fields]
    mode: Literal["auto", "required"] = "auto"


class ToolChoiceObject(Struct):
    """Holds `tool_choice` as an object."""

    type: Literal["function", "allowed_tools"] = "function"
    function: FunctionName | None = None
    name: str | None = None
    allowed_tools: Allowed | None = None


class NamedSchema(Struct):
    """Holds `response_format.json_schema`."""

    name: Any = None
    """It only labels the schema."""
    schema: Schema | None = None
    strict: bool | None = None


class ResponseFormat(Struct):
    """Holds OpenAI's `response_format`. A `schema` beside `json_object` is llama.cpp's."""

    type: Literal["text", "json_object", "json_schema"]
    json_schema: NamedSchema | None = None
    schema: Schema | None = None


class Structured(Struct):
    """Holds vLLM's `structured_outputs`."""

    json: Schema | str | None = None
    regex: str | None = None
    choice: Choices | None = None
    grammar: str | None = None
    json_object: bool | None = None


class FormatFields(Struct, kw_only=True):
    """Holds the fields by which any request may constrain its answer's form."""

    response_format: ResponseFormat | None = None
    structured_outputs: Structured | None = None
    json_schema: Schema | None = None
    grammar: str | None = None
    regex: str | None = None
    guided_json: Schema | str | None = None
    guided_regex: str | None = None
    guided_choice: Choices | None = None
    guided_grammar: str | None = None


class ReasoningOptions(Struct, frozen=True):
    """Holds OpenRouter's and Ollama's `reasoning`, or DeepSeek's `thinking`."""

    effort: Effort | None = None
    enabled: bool | None = None
    type: str | None = None
    max_tokens: Budget | None = None
    budget_tokens: Budget | None = None
    """OpenRouter and Anthropic have these names for the budget."""


class ToolFields(Struct, kw_only=True):
    """Holds a chat request's fields for tools and reasoning."""

    tools: Annotated[list[GivenTool], Meta(max_length=4096)] = []
    functions: Annotated[list[Function], Meta(max_length=4096)] = []
    tool_choice: Literal["auto", "none", "required", "any"] | ToolChoiceObject = "auto"
    function_call: Literal["auto", "none"] | FunctionName = "auto"
    parallel_tool_calls: bool | None = None
    reasoning_effort: Effort | Literal["off"] | None = None
    chat_template_kwargs: Fields = {}
    reasoning: ReasoningOptions | bool = ReasoningOptions()
    thinking: ReasoningOptions | bool = ReasoningOptions()
    think: Effort | bool | None = None
    enable_thinking: bool | None = None
    reasoning_budget_tokens: Budget | None = None
    thinking_budget_tokens: Budget | None = None
    thinking_token_budget: Budget | None = None
    reasoning_budget_message: BudgetMessage | None = None

    def unused(self) -> list[str]:
        """Return the fields that have no effect: `tools` and `functions` each have their own."""
        fields = ("tool_choice", "parallel_tool_calls") if self.functions else ("function_call",)
        return [field for field in fields if getattr(self, field) not in ("auto", None, False)]


def form_of(params: FormatFields, loads: Callable[[str], Any]) -> OutputFormat | None:
    """`loads` parses a schema that is given as a string. Raises BadRequest."""
    forms = list(_forms(params, loads))
    if any(one.kind == "json_schema" and one.value for one in forms):
        forms = [one for one in forms if one.value != {}]  # `json_object` beside a schema
    if any((one.kind, one.value) != (forms[0].kind, forms[0].value) for one in forms):
        text = "response_format: the request has several schemas or grammars. Give only one."
        raise BadRequest(text, "response_format")
    return forms[0] if forms else None


def _forms(params: FormatFields, loads: Callable[[str], Any]) -> Iterator[OutputFormat]:
    form, own = params.response_format, params.structured_outputs or Structured()
    if form and form.type == "json_schema":
        if form.json_schema is None or form.json_schema.schema is None:
            where = "response_format.json_schema"
            raise BadRequest(f"{where}.schema is missing.", where)
        yield _json(form.json_schema.schema, bool(form.json_schema.strict))
    if (form and form.type == "json_object") or own.json_object:
        yield _json((form and form.schema) or {})
    for schema in (params.json_schema, params.guided_json, own.json):
        if schema is not None:
            try:
                yield _json(loads(schema) if isinstance(schema, str) else schema)
            except ValueError as exc:
                raise BadRequest(f"guided_json is not valid JSON: {exc}.", "guided_json") from exc
    for choice in filter(None, (params.guided_choice, own.choice)):
        yield OutputFormat(kind="grammar", value=f"start: {' | '.join(map(json.dumps, choice))}")
    for regex in filter(None, (params.regex, params.guided_regex, own.regex)):
        yield OutputFormat(kind="regex", value=regex)
    for grammar in filter(None, (params.grammar, params.guided_grammar, own.grammar)):
        yield OutputFormat(kind="grammar", value=grammar)


def _json(schema: Schema, strict: bool = False) -> OutputFormat:
    return OutputFormat(kind="json_schema", value=schema, strict=strict)


def tools_of(params: ToolFields) -> dict[str, Any]:
    """Return a GenerationRequest's fields for tools and reasoning effort. Raises BadRequest."""
    if params.functions and params.tools:
        raise BadRequest("functions cannot be combined with tools: leave one out.", "functions")
    field = "functions" if params.functions else "tools"
    functions = params.functions or [tool.function for tool in params.tools]
    seen: set[str] = set()
    for index, function in enumerate(functions):
        if function.name in seen:
            where = f"{field}[{index}]" + (".function" if field == "tools" else "") + ".name"
            raise BadRequest(f"{where}: there are two tools called {function.name!r}.", where)
        seen.add(function.name)
    choice, names = _choice(params)
    if unknown := (names or seen) - seen:
        where = "function_call" if field == "functions" else "tool_choice"
        raise BadRequest(f"{where}: there is no tool {min(unknown)!r}.", where)
    if choice == "required" and not functions:
        raise BadRequest("tool_choice: a call is required, and there are no tools.", "tool_choice")
    tools = (
        Tool(
            name=one.name,
            description=one.description or "",
            parameters=one.parameters or {},
            strict=bool(one.strict),
        )
        for one in functions
    )
    effort = _effort(params)
    return {
        "tools": tuple(tools),
        "allowed_tools": None if names is None else tuple(sorted(names)),
        "tool_choice": "none" if names == set() else choice,
        "parallel_calls": _parallel(params),
        "effort": ("medium" if effort else "none") if isinstance(effort, bool) else effort,
        "effort_is_named": isinstance(effort, str) and effort != "none",
        "reasoning_budget_tokens": _budget(params),
        "reasoning_budget_message": params.reasoning_budget_message,
        "template": params.chat_template_kwargs,
    }


def _effort(params: ToolFields) -> Effort | bool | None:
    """Return the reasoning effort or the switch, from the first of its fields that is given."""
    named: Effort | None = "none" if params.reasoning_effort == "off" else params.reasoning_effort
    given = [named, params.think, params.enable_thinking]
    for one in params.reasoning, params.thinking:
        if isinstance(one, bool):
            given.append(one)
        else:
            given += [one.effort, one.enabled, one.type != "disabled" if one.type else None]
    return next((one for one in given if one is not None), None)


def _budget(params: ToolFields) -> int | None:
    given: list[int | None] = [getattr(params, name) for name in BUDGET_FIELDS]
    for one in params.reasoning, params.thinking:
        given += [] if isinstance(one, bool) else [one.max_tokens, one.budget_tokens]
    return first_budget(*given)


def _parallel(params: ToolFields) -> bool | None:
    """Return whether an answer may hold several calls; None leaves it to the engine."""
    if params.functions:
        return False
    named = (
        isinstance(params.tool_choice, ToolChoiceObject) and not params.tool_choice.allowed_tools
    )
    return bool(params.parallel_tool_calls) if named else params.parallel_tool_calls


def _choice(params: ToolFields) -> tuple[str, set[str] | None]:
    """Return whether a tool is called, and the names that it may have, or None for any."""
    choice = params.function_call if params.functions else params.tool_choice
    if isinstance(choice, str):
        return ("required" if choice == "any" else choice), None
    if isinstance(choice, FunctionName):
        return "required", {choice.name}
    if choice.allowed_tools:
        several = [tool.get("function", tool) for tool in choice.allowed_tools.tools]
        if not all(isinstance(one, dict) for one in several):
            raise BadRequest('tool_choice: give each function as {"name": …}.', "tool_choice")
        return choice.allowed_tools.mode, {str(one.get("name")) for one in several}
    name = choice.function.name if choice.function else choice.name
    if name is None:
        raise BadRequest("tool_choice: name the function.", "tool_choice")
    return "required", {name}
