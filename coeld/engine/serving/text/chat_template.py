"""Renders a conversation with a chat template: messages, tools, calls and their results.

Templates are written by models' authors for transformers, which hands arguments over as objects;
some want them as text. Each is probed once for what it prints; what it would drop or reject is
rewritten first (coeld.engine.serving.text.history). Probes cannot foresee every order of messages,
so each conversation is also tried with marks in place of its texts, and simplified until all are
printed.
"""

import hashlib
import json
import re
import secrets
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain, count, product
from typing import Any, Final, NamedTuple

from jinja2 import Template
from msgspec.structs import replace

from coeld.engine.serving.text import history
from coeld.engine.serving.text.descriptions import with_descriptions
from coeld.engine.serving.text.dialects import GEMMA, LABELS, thoughts_after
from coeld.engine.serving.text.efforts import budget_of, effort_variables
from coeld.engine.serving.text.history import Messages
from coeld.engine.serving.text.schemas import Schema, mapped
from coeld.engine.serving.text.tokenizer import BREAK, ModelText
from coeld.engine.serving.text.tool_schemas import ToolPrinter
from coeld.errors import BadRequest
from coeld.store.capabilities import THINKING, can_think
from coeld.store.chat_template import LACKS_TEMPLATE, LACKS_TOKENIZER, TEMPLATE_ERRORS, strftime_now
from coeld.wire.images import marks_in, split
from coeld.wire.requests import Call, GenerationRequest, Message, Tool

ID: Final = re.compile(r"[a-zA-Z0-9]{9}")
"""Mistral's templates demand call ids of this form."""
TOOLS: Final = """You can call these tools:
%s
To call one, write nothing but this, with its name and its arguments as JSON:
<tool_call>
{"name": "…", "arguments": {…}}
</tool_call>
The answer comes in <tool_response>. Call a tool only if it helps."""
DOCUMENTS: Final = "Use these documents to answer:\n\n%s"
EFFORT_VARIABLE: Final = re.compile(r"(?<![\w.])(enable_thinking|thinking|reasoning_effort)\b")
KEEP_HISTORY: Final[dict[str, Any]] = {
    "preserve_thinking": True,
    "keep_past_thinking": True,
    "clear_thinking": False,
    "truncate_history_thinking": False,
}
"""With these variables, templates print earlier turns as they were generated, and as the prefix
cache has them. A request's own values take precedence."""
DROP_HISTORY: Final[dict[str, Any]] = {name: not value for name, value in KEEP_HISTORY.items()}
PROBE: Final = "coeld_probe"
SPOKEN: Final = secrets.token_hex(16)
"""Surrounds text that is passed to Gemma's template as reasoning, but is none."""
_BEGIN, _END = GEMMA.later_thoughts
SPOKEN_THOUGHT: Final = re.compile(
    rf"{re.escape(_BEGIN + LABELS[_BEGIN])}\s*{SPOKEN}(.*?){SPOKEN}\s*{re.escape(_END)}", re.DOTALL
)
PREAMBLE: Final = "coeld_preamble"
MARK: Final = re.compile(rf"{PROBE}_\d+_")
DATE_STRING_FORMAT: Final = "%d %b %Y"
"""Llama 3.1 and 3.3 print the variable date_string, or else a day in 2024."""
BARE_TOOL: Final = Tool(name="f")

Rewrite = Callable[[Messages], Messages]


class Support(NamedTuple):
    """Records what a template prints."""

    system: bool
    later_system: bool
    documents: bool
    calls: bool
    calls_as_text: bool
    """Calls are printed in the place of an assistant's text, and change nothing around it."""
    parallel_calls: bool
    reasoning_with_preamble: bool
    earlier_preamble: bool
    """A preamble, the text before a call, is still printed when its turn is over."""
    preamble_in_place: bool
    """The preamble is not moved behind the results of its calls, as Gemma's template does."""
    without_user: bool
    repeated_roles: bool
    user_after_result: bool
    results: bool
    orphan_results: bool
    empty_thoughts: bool
    """With KEEP_HISTORY, an earlier answer without reasoning gets an empty block of it."""


def rendered(text: ModelText, ask: GenerationRequest) -> str:
    """Return the prompt. Only the template's own text becomes control tokens. Raises BadRequest."""
    if (template := text.template) is None:
        cause = LACKS_TEMPLATE if text.manifest.tokenizer else LACKS_TOKENIZER
        raise BadRequest(f"{text.manifest.name} {cause}", "messages")
    try:
        if ask.tools and text.knows_tools:
            ask = replace(ask, tools=tuple(map(_tool_printer(template).adapted, ask.tools)))
        ask = text.escaper.escaped(with_descriptions(ask))
    except RecursionError:
        raise BadRequest("A schema or argument is nested too deeply. Flatten it.") from None
    messages, variables = _inputs(text, template, ask)
    tools, marks = ask.tools, ask.images
    try:
        rewrite, _ = _best_rewrite(text, template, messages, variables, bool(tools))
        adapted = rewrite(messages)
        render = partial(_render, template, adapted, tools, variables)
        shown = _with_image_parts(render, adapted, marks, text.images.placeholder) if marks else ""
        prompt = SPOKEN_THOUGHT.sub(r"\1", shown or render()).replace(SPOKEN, "")
    except TEMPLATE_ERRORS as exc:
        raise BadRequest(f"the chat template refuses these messages: {exc}", "messages") from exc
    opening = _forced_opening(text, ask) if ask.add_generation_prompt else ""
    return text.without_implied_spaces(prompt) + opening


def _inputs(
    text: ModelText, template: Template, ask: GenerationRequest
) -> tuple[Messages, dict[str, Any]]:
    """Return the messages, with what the template has no place for, and its variables."""
    messages: Messages = ask.messages or ()
    documents, instructions = _documents(ask), []
    if ask.tools and not text.knows_tools:
        listed = (json.dumps(_tool(one), ensure_ascii=False) for one in ask.tools)
        instructions.append(TOOLS % "\n".join(listed))
    if documents and not _support(template).documents:
        instructions.append(DOCUMENTS % "\n\n".join(map(_document_text, documents)))
    if instructions:
        messages = history.with_instructions(messages, "\n\n".join(instructions))
    offset_s = ask.relayed.utc_offset_s if ask.relayed else None
    date = partial(strftime_now, now_s=ask.date_s, offset_s=offset_s)
    variables = {
        "strftime_now": date,
        "date_string": date(DATE_STRING_FORMAT),
        **effort_variables(text.written, ask),
        **ask.template,
        **text.special_tokens,
        "documents": documents or None,
        "add_generation_prompt": ask.add_generation_prompt,
    }
    # A model that sees its earlier thoughts as empty learns not to think.
    misleads = (
        _support(template).empty_thoughts
        and _lacks_reasoning(messages)
        and _will_reason(text, template, variables)
    )
    # Gemma 4 is trained without the thoughts of earlier turns.
    drops = misleads or text.dialect is GEMMA
    return messages, (DROP_HISTORY if drops else KEEP_HISTORY) | variables


def _lacks_reasoning(messages: Messages) -> bool:
    """Return whether an earlier question was answered without reasoning in any of its steps."""
    steps: list[bool] = []
    for one in messages:
        if one.role == "assistant":
            is_inline = any(end in one.content for end in THINKING.values())
            steps.append(is_inline or bool(one.reasoning.strip()))
        elif one.role == "user":
            if steps and not any(steps):
                return True
            steps = []
    return False


def _will_reason(text: ModelText, template: Template, variables: dict[str, Any]) -> bool:
    question = Message(role="user", content=".")
    try:
        prompt = _render(template, [question], (), variables | {"add_generation_prompt": True})
    except TEMPLATE_ERRORS:
        return True
    return thoughts_after(prompt, "", text.written) is not None


def _best_rewrite(
    text: ModelText,
    template: Template,
    messages: Messages,
    variables: Mapping[str, Any],
    has_tools: bool,
) -> tuple[Rewrite, bool]:
    """Return the mildest rewrite after which the template prints the most, and whether it omits
    anything. The text before a call is not worth the loss of the template's format for calls."""
    marked, needed, preambles = _marked(messages)
    tools, found = [BARE_TOOL] if has_tools else [], []
    # Gemma 4 begins to reason in its answers if it sees a thought although reasoning is off.
    is_spoken = text.dialect is GEMMA and not variables.get("enable_thinking")
    rewrites = partial(_rewrites, text, _support(template), SPOKEN if is_spoken else "")
    for rewrite in rewrites():
        with suppress(*TEMPLATE_ERRORS):
            printed = {*MARK.findall(_render(template, rewrite(marked), tools, variables))}
            found.append((len(needed - printed), rewrite, not printed >= needed | preambles))
            if printed >= needed:
                break
    mildest = 0, next(rewrites()), False
    return min(found, key=lambda one: one[0], default=mildest)[1:]


def _rewrites(text: ModelText, support: Support, spoken: str) -> Iterator[Rewrite]:
    """Yield ways to rewrite a conversation, from the mildest to the plainest. `spoken` marks the
    preambles that become reasoning."""
    adapted = partial(_adapted, support=support, text=text, spoken=spoken)
    yield adapted
    yield lambda messages: adapted(history.regular(messages))
    yield lambda messages: history.as_text(messages, text.dialect)
    yield lambda messages: history.as_text(history.system_as_user(messages), text.dialect)


def _marked(messages: Messages) -> tuple[Messages, set[str], set[str]]:
    """Replace each text and each call's name by a mark. Returns these messages, the marks of
    all but the texts before calls, and the marks of those."""
    numbers, needed, preambles = count(), set[str](), set[str]()

    def mark(value: str, among: set[str]) -> str:
        if not value.strip():
            return value
        among.add(found := f"{PROBE}_{next(numbers)}_")
        return found

    def marked(one: Message) -> Message:
        content = mark(one.content, preambles if one.calls else needed)
        calls = tuple(replace(call, name=mark(call.name, needed)) for call in one.calls)
        return replace(
            one,
            content=content,
            reasoning=one.reasoning and ".",
            calls=calls,
            spelling=one.spelling and (content, *(call.name for call in calls)),
        )

    return [*map(marked, messages)], needed, preambles


def _forced_opening(text: ModelText, ask: GenerationRequest) -> str:
    return text.dialect.forced_opening if ask.tools and ask.tool_choice == "required" else ""


def spelling_of(
    text: ModelText, ask: GenerationRequest, answer: Message, output: str
) -> tuple[str, ...]:
    """Return the part of a model's `output` that can stand for the text and calls of its `answer`
    in later prompts. It is empty if the template prints the same anyway, or has no place for it.
    Raises BadRequest."""
    if text.escaper.escaped(answer.calls) != answer.calls:
        return ()  # markers within arguments must stay text
    if end := next((end for end in THINKING.values() if end in output), None):
        output = output.partition(end)[2].lstrip()
        if end in output or end in repr(answer):  # it may not have ended the reasoning
            return ()
    elif answer.reasoning:
        return ()
    spelled = replace(answer, spelling=tuple(filter(None, (_forced_opening(text, ask), output))))
    question = Message(role="user", content=".")
    prompts = {
        rendered(text, GenerationRequest(messages=(question, one), date_s=0))
        for one in (answer, spelled)
    }
    return spelled.spelling if len(prompts) > 1 else ()


def unused_fields(text: ModelText, ask: GenerationRequest) -> Iterator[str]:
    """Yield the fields of a chat request that this model's template has no place for."""
    if text.template is None or ask.messages is None:
        return
    if any(name not in text.written for name in ask.template.keys() - {"documents"}):
        yield "chat_template_kwargs"
    has_budget = can_think(text.written) and budget_of(text.written, ask) is not None
    if ask.effort not in (None, "none") and not (
        has_budget or EFFORT_VARIABLE.search(text.written)
    ):
        yield "reasoning_effort"
    messages, variables = _inputs(text, text.template, ask)
    if _best_rewrite(text, text.template, messages, variables, bool(ask.tools))[1]:
        yield "messages[].content"


def _with_image_parts(
    render: Callable[[Collection[str]], str],
    messages: Messages,
    marks: Collection[str],
    placeholder: str,
) -> str:
    """Render with users' images as parts of their messages, and put the marks back. Returns "" if
    the template knows no such parts: the marks then pass through it as text."""
    shown = [
        mark for one in messages if one.role == "user" for mark in marks_in(one.content, marks)
    ]
    if not shown:
        return ""
    with suppress(*TEMPLATE_ERRORS):
        pieces = render(marks).split(placeholder)
        if len(pieces) == len(shown) + 1:
            return "".join(chain(*zip(pieces, [*shown, ""], strict=True)))
    return ""


def _adapted(messages: Messages, support: Support, text: ModelText, spoken: str) -> Messages:
    if not support.later_system:
        messages = history.one_system_message(messages)
    if not support.system:
        messages = history.system_as_user(messages)
    if not support.without_user:
        messages = history.with_user_message(messages)
    results = text.knows_tools and support.results
    if not (results and support.orphan_results):
        messages = history.results_as_user(messages, only_orphans=results)
    if not support.repeated_roles:
        messages = history.alternating(messages)
    calls = text.knows_tools and support.calls
    if not calls or support.calls_as_text:
        messages = history.calls_as_spelled(messages, BREAK)
    if calls and not (support.earlier_preamble and support.preamble_in_place):
        messages = history.preambles_in_answers(messages)
    if not support.user_after_result:
        messages = history.with_answers_to_results(messages)
    if not calls:
        return history.calls_as_content(messages, text.dialect)
    if not (support.reasoning_with_preamble and support.preamble_in_place):
        messages = history.preambles_as_reasoning(messages, not support.preamble_in_place, spoken)
    return messages if support.parallel_calls else history.one_call_per_turn(messages)


def _render(
    template: Template,
    messages: Messages,
    tools: Sequence[Tool],
    variables: Mapping[str, Any],
    marks: Collection[str] = (),
) -> str:
    """Some templates concatenate arguments or schema defaults, and need them as JSON text."""
    errors = []
    for text_arguments, text_defaults in product((False, True), repeat=2):
        try:
            return template.render(
                variables,
                messages=[_message(one, text_arguments, marks) for one in messages],
                tools=[_tool(one, text_defaults) for one in tools] or None,
            )
        except TEMPLATE_ERRORS as exc:
            errors.append(exc)
    raise errors[0]


def _probed(
    template: Template, *messages: Message, tool: Tool = BARE_TOOL, **variables: Any
) -> str:
    """Return the prompt, or "" if the template fails."""
    variables |= {"bos_token": "", "eos_token": "", "add_generation_prompt": True}
    try:
        return _render(template, messages, [tool], variables)
    except TEMPLATE_ERRORS:
        return ""


@lru_cache(maxsize=1)
def _tool_printer(template: Template) -> ToolPrinter:
    question = Message(role="user", content=".")
    return ToolPrinter(lambda tool: _probed(template, question, tool=tool))


@lru_cache(maxsize=1)
def _support(template: Template) -> Support:
    printed = partial(_probed, template)

    def prints(*messages: Message, **variables: Any) -> bool:
        return PROBE in printed(*messages, **variables)

    user, answer = Message(role="user", content="."), Message(role="assistant", content=".")
    system = Message(role="system", content=PROBE)
    result = Message(role="tool", content=PROBE, call_id="1", name="f")
    call = Call(id="1", name="f", arguments={"n": 1})
    probe = Call(id="1", name=PROBE, arguments={"n": 1})
    calling = Message(role="assistant", content="", calls=(call,))
    done = replace(result, content=".")
    announced = printed(user, replace(calling, content=PREAMBLE), result)
    before, found, after = printed(user, replace(answer, content=PROBE), done).partition(PROBE)
    called = printed(user, calling, done)
    in_place = bool(found) and called.startswith(before) and called.endswith(after)
    kept, dropped = (printed(user, answer, user, **one) for one in (KEEP_HISTORY, DROP_HISTORY))
    return Support(
        system=prints(system, user, answer),
        later_system=printed(system, user, answer, system, user).count(PROBE) >= 2,
        documents=prints(user, documents=[{"doc_id": 0, "title": ".", "text": PROBE}]),
        calls=prints(user, replace(calling, calls=(probe,)), done),
        calls_as_text=in_place and prints(user, answer, result) and _short(call.id) not in called,
        parallel_calls=prints(user, replace(calling, calls=(call, probe)), done, done),
        reasoning_with_preamble=prints(user, replace(calling, content=".", reasoning="."), result),
        preamble_in_place=PREAMBLE not in announced.partition(PROBE)[2],
        earlier_preamble=prints(user, replace(calling, content=PROBE), done, answer, user),
        repeated_roles=bool(printed(user, user, answer, answer, user)),
        without_user=bool(printed(system)),
        user_after_result=bool(printed(user, calling, done, user)),
        results=prints(user, calling, result),
        orphan_results=prints(result, answer, user),
        empty_thoughts=kept != dropped,
    )


def _documents(ask: GenerationRequest) -> list[dict[str, Any]]:
    """Return the documents, each with the `text` and `doc_id` that templates print. Raises
    BadRequest."""
    given = ask.documents or ask.template.get("documents") or ()
    if not isinstance(given, list | tuple) or not all(isinstance(d, str | dict) for d in given):
        raise BadRequest(
            "documents must be a list of strings or of objects with text.", "documents"
        )
    objects = ({"text": one} if isinstance(one, str) else one for one in given)
    return [
        {
            "doc_id": index,
            **one,
            "text": str(one.get("text") or json.dumps(one, ensure_ascii=False)),
        }
        for index, one in enumerate(objects)
    ]


def _document_text(document: Mapping[str, Any]) -> str:
    return f"Document {document.get('title') or document['doc_id']}:\n{document['text']}"


def offered(ask: GenerationRequest) -> tuple[Tool, ...]:
    """Return the tools that may be called."""
    names = () if ask.tool_choice == "none" else ask.allowed_tools
    return tuple(tool for tool in ask.tools if names is None or tool.name in names)


def _tool(tool: Tool, text_defaults: bool = False) -> dict[str, Any]:
    parameters = tool.parameters or {"type": "object", "properties": {}}
    if text_defaults:
        parameters = mapped(parameters, _text_default)
    function = {"name": tool.name, "description": tool.description, "parameters": parameters}
    return {"type": "function", "function": function}


def _text_default(schema: Schema, _path: str) -> Schema:
    if schema.keys() & {"enum", "oneOf"} and not isinstance(schema.get("default", ""), str):
        return schema | {"default": json.dumps(schema["default"])}
    return schema


def _message(message: Message, as_text: bool, marks: Collection[str]) -> dict[str, Any]:
    """With `as_text`, the arguments of calls are JSON, not objects."""
    found: dict[str, Any] = {"role": message.role, "content": message.content}
    if marks and message.role == "user" and len(pieces := split(message.content, marks)) > 1:
        found["content"] = [
            {"type": "image"} if piece in marks else {"type": "text", "text": piece}
            for piece in filter(None, pieces)
        ]
    if message.reasoning:
        found["reasoning_content"] = found["thinking"] = message.reasoning
    if message.calls:
        found["tool_calls"] = [_call(one, as_text) for one in message.calls]
    if message.role == "tool":
        found |= {"tool_call_id": _short(message.call_id), "name": message.name}
    return found


def _call(call: Call, as_text: bool) -> dict[str, Any]:
    text = as_text and not isinstance(call.arguments, str)
    arguments = json.dumps(call.arguments, ensure_ascii=False) if text else call.arguments
    function = {"name": call.name, "arguments": arguments}
    return {"id": _short(call.id), "type": "function", "function": function}


def _short(ident: str) -> str:
    return ident if ID.fullmatch(ident) else hashlib.sha256(ident.encode()).hexdigest()[:9]
