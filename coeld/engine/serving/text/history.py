"""Rewrites a conversation for chat templates that would drop or reject parts of it. Pure."""

import json
from collections.abc import Iterator, Sequence
from itertools import groupby, takewhile

from msgspec.structs import replace

from coeld.engine.serving.text.dialects import Dialect
from coeld.wire.requests import Call, Message

Messages = Sequence[Message]


def with_instructions(messages: Messages, text: str) -> Messages:
    """Append text to the leading system message, or add one."""
    if messages and messages[0].role == "system":
        return [replace(messages[0], content=_joined(messages[0].content, text)), *messages[1:]]
    return [Message(role="system", content=text), *messages]


def with_postscript(messages: Messages, text: str) -> Messages:
    """Append text to the last message, or add a user's message after the assistant's."""
    if messages[-1].role == "assistant":
        return [*messages, Message(role="user", content=text)]
    return [*messages[:-1], replace(messages[-1], content=_joined(messages[-1].content, text))]


def one_system_message(messages: Messages) -> Messages:
    """Join the leading system messages. Later ones become user text in place, to keep the prompt
    cache."""
    leading = [one.content for one in takewhile(lambda one: one.role == "system", messages)]
    others = system_as_user(messages[len(leading) :])
    return with_instructions(others, _joined(*leading)) if leading else others


def with_user_message(messages: Messages) -> Messages:
    """Add an empty user message after the system messages, if the client has sent or kept none."""
    return messages if any(one.role == "user" for one in messages) else user_first(messages)


def user_first(messages: Messages) -> Messages:
    """Add an empty user message after the system messages, unless the user speaks there."""
    leading = list(takewhile(lambda one: one.role == "system", messages))
    rest = messages[len(leading) :]
    if rest and rest[0].role == "user":
        return messages
    return [*leading, Message(role="user", content=""), *rest]


def with_answers_to_results(messages: Messages) -> Messages:
    """Insert a blank answer between a tool result and a user message. An empty one would be
    refused."""
    found: list[Message] = []
    for message in messages:
        if message.role == "user" and found and found[-1].role == "tool":
            found.append(Message(role="assistant", content=" "))
        found.append(message)
    return found


def system_as_user(messages: Messages) -> Messages:
    return _merge_users([replace(m, role="user") if m.role == "system" else m for m in messages])


def calls_as_content(messages: Messages, dialect: Dialect) -> Messages:
    return [
        replace(one, content=f"{one.content}\n{_written(one.calls, dialect)}".lstrip(), calls=())
        if one.calls
        else one
        for one in messages
    ]


def calls_as_spelled(messages: Messages, token_break: str) -> Messages:
    """Replace calls by the text that the model wrote for them, where that is known."""
    return [
        replace(one, content=token_break.join(one.spelling), calls=()) if one.spelling else one
        for one in messages
    ]


def results_as_user(messages: Messages, only_orphans: bool = False) -> Messages:
    """An orphan is a tool result whose call the client has trimmed from the history."""
    found: list[Message] = []
    for role, group in groupby(messages, lambda one: one.role):
        if role != "tool" or (only_orphans and found and found[-1].calls):
            found += group
        else:
            results = (f"<tool_response>\n{one.content}\n</tool_response>" for one in group)
            found.append(Message(role="user", content="\n".join(results)))
    return found if found == list(messages) else _merge_users(found)


def preambles_as_reasoning(messages: Messages, always: bool, mark: str) -> Messages:
    """A preamble is text before calls. Unless `always`, only where there is reasoning too. `mark`
    surrounds a preamble that is all of the reasoning."""

    def moved(one: Message) -> Message:
        alone = one.content.strip() and not one.reasoning
        preamble = f"{mark}{one.content}{mark}" if alone else one.content
        return replace(one, content="", reasoning=_joined(one.reasoning, preamble))

    return [moved(one) if one.calls and (always or one.reasoning) else one for one in messages]


def preambles_in_answers(messages: Messages) -> Messages:
    """Move the preambles of each finished turn to the beginning of its answer. A turn that the
    user has interrupted gets an answer for them."""
    found: list[Message] = []
    pending: list[int] = []
    for message in messages:
        if message.calls and message.content:
            pending.append(len(found))
        elif pending and ends_tool_rounds(message):
            preambles = _joined(*(found[at].content for at in pending))
            for at in pending:
                found[at] = replace(found[at], content="")
            pending = []
            if message.role == "user":
                found.append(Message(role="assistant", content=preambles))
            else:
                message = replace(message, content=_joined(preambles, message.content))
        found.append(message)
    return found


def ends_tool_rounds(message: Message) -> bool:
    return message.role in ("user", "assistant") and not message.calls


def alternating(messages: Messages) -> Messages:
    """Join consecutive messages of the user, and an answer with the assistant's next message."""
    found: list[Message] = []
    for message in _merge_users(messages):
        if found and found[-1].role == message.role == "assistant" and not found[-1].calls:
            earlier = found.pop()
            content = _joined(earlier.content, message.content)
            reasoning = _joined(earlier.reasoning, message.reasoning)
            message = replace(message, content=content, reasoning=reasoning, spelling=())
        found.append(message)
    return found


def regular(messages: Messages) -> Messages:
    """Give a conversation the form that templates are written for: at most one system message,
    and then turns that alternate, from the user's on."""
    return alternating(user_first(one_system_message(results_as_user(messages, only_orphans=True))))


def as_text(messages: Messages, dialect: Dialect) -> Messages:
    """Make a conversation regular, with calls and results as text."""
    written = [replace(one, spelling=()) for one in calls_as_content(messages, dialect)]
    return regular(results_as_user(written))


def one_call_per_turn(messages: Messages) -> Messages:
    """Each call becomes a turn of its own, followed by its result."""
    rounds: list[list[Message]] = []
    for message in messages:
        if message.role != "tool" or not rounds:
            rounds.append([])
        rounds[-1].append(message)
    return [one for turn, *results in rounds for one in _split(turn, results)]


def _split(turn: Message, results: list[Message]) -> Iterator[Message]:
    if not turn.calls:
        yield turn
    for call in turn.calls:
        yield replace(turn, calls=(call,))
        turn = Message(role="assistant", content="")
        if result := next((one for one in results if one.call_id == call.id), None):
            results.remove(result)
            yield result
    yield from results


def _merge_users(messages: Messages) -> Messages:
    """Many templates insist that roles alternate."""
    found: list[Message] = []
    for role, group in groupby(messages, lambda one: one.role):
        if role == "user":
            found.append(Message(role=role, content=_joined(*(one.content for one in group))))
        else:
            found += group
    return found


def _written(calls: Sequence[Call], dialect: Dialect) -> str:
    if dialect.syntax == "python":
        return f"{dialect.openers[0]}[{', '.join(map(_python, calls))}]{dialect.closers[0]}"
    objects = [
        json.dumps({"name": call.name, "arguments": call.arguments}, ensure_ascii=False)
        for call in calls
    ]
    if dialect.listed:
        return f"{dialect.openers[0]}[{', '.join(objects)}]"
    return "\n".join(f"<tool_call>\n{one}\n</tool_call>" for one in objects)


def _python(call: Call) -> str:
    def written(value: object) -> str:
        return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)

    if not isinstance(call.arguments, dict):
        return f"{call.name}({call.arguments})"
    return f"{call.name}({', '.join(f'{k}={written(v)}' for k, v in call.arguments.items())})"


def _joined(*texts: str) -> str:
    return "\n\n".join(filter(None, texts))
