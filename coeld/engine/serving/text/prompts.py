"""Builds the prompt of a request: prefill, an earlier `context`, truncation of old turns, and
fill-in-the-middle."""

import secrets
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, takewhile
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from coeld.engine.core.prompt_images import PromptImages
from coeld.engine.model.batch import SHARED_PREFIXES_MAX
from coeld.engine.serving.text.chat_template import rendered
from coeld.engine.serving.text.history import system_as_user
from coeld.engine.serving.text.resuming import resumed_prompt
from coeld.engine.serving.text.tokenizer import Context, ModelText
from coeld.engine.serving.vision.images import Files, expanded
from coeld.errors import BadRequest
from coeld.store.capabilities import FIM_MARKS
from coeld.wire.requests import GenerationRequest, Message

ANSWER_SHARE: Final = 8
"""Truncation leaves one part in so many of the context free for the answer."""
AHEAD_ANSWER_SHARE: Final = 4
"""With `truncate_ahead` it leaves this part free. It then drops turns until the prompt has half of
its allowed length, so that the next turns find it in the prefix cache."""
DESCRIPTION_CHARS: Final = (1024, 256, 128, 64, 32)
"""A schema's descriptions are cut to the first of these lengths at which they fit."""
PLACEHOLDER: Final = secrets.token_hex(16)
"""Marks a position in a rendered prompt."""
FIM_ENDS: Final = ("<|fim_pad|>", "<fim_pad>", "<|file_sep|>", "<|repo_name|>")
"""These end the middle, as the model's end tokens do."""
FILE_MARKS: Final = ("<|file_sep|>", "<|filename|>", "<filename>")
"""These precede the name of a file: Qwen; Granite 4; Granite 3."""


class Prompt(NamedTuple):
    """Holds what the model reads."""

    tokens: list[int]
    source: str = ""
    """Holds the rendered conversation."""
    dropped_messages: int = 0
    images: PromptImages | None = None
    dropped_files: int = 0
    messages: tuple[Message, ...] | None = None
    """These are left after truncation."""
    shortened: bool = False
    """The schema's descriptions were cut or left out."""


def prompt_for(
    text: ModelText, ask: GenerationRequest, context: Context, files: Files | None = None
) -> Prompt:
    """`files` are the images, if they have been read already. Raises BadRequest, ContextTooLong."""
    asked, total = context.at_most(ask.context_tokens), _with_answer(ask, context)
    share = AHEAD_ANSWER_SHARE if ask.truncate_ahead else ANSWER_SHARE
    before_reserve = total - min(ask.max_tokens or total, total // share)
    budget = min(asked.tokens, before_reserve)
    ask, files = text.images.read(ask, context.tokens) if files is None else (ask, files)
    builder = _continued if ask.context else _fresh
    build = partial(builder, text, files=files, context=context, budget=budget)
    limit = context if ask.shift and (ask.truncate or ask.messages is None) else asked
    reserved = max(0, limit.tokens - before_reserve)
    prompt = _with_fitting_descriptions(build, ask, limit.tokens, reserved)
    limit.room(prompt.tokens, None, "prompt" if ask.messages is None else "messages")
    images = text.images.placed(files, prompt.source, prompt.tokens) if files else None
    return prompt._replace(images=images)


def _with_answer(ask: GenerationRequest, context: Context) -> int:
    """Return how many tokens the prompt and the answer may have together."""
    return (context if ask.shift else context.at_most(ask.context_tokens)).tokens


def _with_fitting_descriptions(
    build: Callable[[GenerationRequest], Prompt], ask: GenerationRequest, limit: int, reserved: int
) -> Prompt:
    """A schema's descriptions leave the answer its `reserved` tokens, or else half of those that
    the client's own prompt leaves."""
    whole = build(ask)
    if len(whole.tokens) < limit - reserved or not (ask.form and ask.messages):
        return whole
    bare = build(replace(ask, schema_descriptions=False))
    allowed = max(limit - max(1, reserved), (limit + len(bare.tokens)) // 2)
    if len(whole.tokens) <= allowed or whole.tokens == bare.tokens:
        return whole
    for chars in DESCRIPTION_CHARS if len(bare.tokens) < allowed else ():
        prompt = build(replace(ask, description_chars_max=chars))
        if len(prompt.tokens) <= allowed and prompt.dropped_messages <= bare.dropped_messages:
            return prompt._replace(shortened=True)
    return bare._replace(shortened=True)


def prefill_of(ask: GenerationRequest) -> str:
    """Return the beginning of the answer, if the client has supplied one."""
    last = ask.messages[-1] if ask.messages and ask.continue_final else None
    return last.content if last and last.role == "assistant" and not last.calls else ""


def prompt_of(text: ModelText, ask: GenerationRequest) -> str:
    """Return the text of a conversation, ready for the assistant's turn. Raises BadRequest."""
    messages = ask.messages or ()
    if resumed := resumed_prompt(text, ask):
        return resumed
    if prefill := prefill_of(ask):
        marked = (*messages[:-1], replace(messages[-1], content=prefill + PLACEHOLDER))
        return _around_placeholder(text, replace(ask, messages=marked))[0]
    if ask.continue_final and messages[-1:] == (Message(role="assistant", content=""),):
        ask = replace(ask, messages=messages[:-1])
    return rendered(text, ask)


def next_prompt(
    text: ModelText, ask: GenerationRequest, answer: Message, context: Context, files: Files
) -> Prompt:
    """Predict the next prompt of a conversation, up to the next question or tool result. Raises
    BadRequest, ContextTooLong."""
    messages = ask.messages or ()
    following = [
        Message(role="tool", content=PLACEHOLDER, call_id=call.id, name=call.name)
        for call in answer.calls
    ] or [Message(role="user", content=PLACEHOLDER)]
    prompt = prompt_for(
        text, replace(ask, messages=(*messages, answer, *following)), context, files
    )
    known, *unknown = prompt.source.partition(PLACEHOLDER)
    length = len(prompt.tokens) - len(text.tokens("".join(unknown)))
    return prompt._replace(tokens=prompt.tokens[:length], source=known)


def shared_prefixes(text: ModelText, ask: GenerationRequest) -> tuple[int, ...]:
    """Return the token positions at which a client's other conversations are likely to diverge:
    where the system prompt begins and ends, and where the first question begins. Templates print
    the tools before one of these."""
    system = list(takewhile(lambda one: one.role == "system", ask.messages or ()))
    if system:
        system[0] = replace(system[0], content=PLACEHOLDER + system[0].content)
        system[-1] = replace(system[-1], content=system[-1].content + PLACEHOLDER)
    messages = (*system, Message(role="user", content=PLACEHOLDER))
    try:
        pieces = rendered(text, replace(ask, messages=messages)).split(PLACEHOLDER)[:-1]
    except BadRequest:
        return ()
    encoded = (*map(text.encode, pieces[:1]), *map(text.tokens, pieces[1:SHARED_PREFIXES_MAX]))
    return tuple(accumulate(map(len, encoded)))


def _around_placeholder(text: ModelText, ask: GenerationRequest) -> tuple[str, str]:
    before, found, after = rendered(text, ask).partition(PLACEHOLDER)
    if not found:
        raise BadRequest(
            "The chat template omits assistant messages, so an earlier answer cannot be continued. "
            "Use /v1/completions.",
            "messages",
        )
    return before, after


def _fresh(
    text: ModelText, ask: GenerationRequest, files: Files, context: Context, budget: int
) -> Prompt:
    messages = ask.messages
    if messages is None:
        if ask.fills_middle:
            return _fill_in_the_middle(text, ask, context, budget)
        return Prompt(text.prompt_tokens(ask.prompt, context, "prompt"))
    whole = _starting_at(text, ask, files, context, 0)
    if not ask.truncate or len(whole.tokens) <= budget:
        return whole
    if ask.continue_final and messages[1:] and messages[-1].role == "assistant":
        # An interrupted answer keeps the prompt that it began with, as long as both fit.
        first = replace(ask, messages=messages[:-1], continue_final=False)
        fits = len(_starting_at(text, first, files, context, 0).tokens) <= budget
        cut = 0 if fits else _cut(text, first, files, context, budget)
        resumed = _starting_at(text, ask, files, context, cut)
        if len(resumed.tokens) < _with_answer(ask, context):
            return resumed
    return _starting_at(text, ask, files, context, _cut(text, ask, files, context, budget))


def _question(messages: Sequence[Message]) -> int:
    return max((at for at, one in enumerate(messages) if one.role == "user"), default=0)


def _starting_at(
    text: ModelText, ask: GenerationRequest, files: Files, context: Context, cut: int
) -> Prompt:
    """Drop the messages before `cut`, except for system messages and the last question."""
    messages = ask.messages or ()
    question = _question(messages)
    kept = tuple(
        one
        for at, one in enumerate(messages)
        if at >= cut or at == question or one.role == "system"
    )
    source = prompt_of(text, replace(ask, messages=kept))
    tokens = text.encode(expanded(source, files) if files else source, context.counted)
    return Prompt(tokens, source, len(messages) - len(kept), messages=kept)


def _cut(
    text: ModelText, ask: GenerationRequest, files: Files, context: Context, budget: int
) -> int:
    """Return where a conversation that exceeds the budget is to start."""
    messages = ask.messages or ()
    question = _question(messages)
    step_bytes = max(1, context.at_most(ask.context_tokens).tokens // 2)
    cuts = list(_cuts(messages, question, 1 if ask.truncate_ahead else step_bytes))
    previous_turn = max((cut for cut in cuts if cut < question), default=0)

    def fits(cut: int) -> bool:
        ahead = ask.truncate_ahead and cut < previous_turn  # that turn stays if it fits at all
        tokens = _starting_at(text, ask, files, context, cut).tokens
        return len(tokens) <= (budget // 2 if ahead else budget)

    return cuts[bisect_left(cuts[:-1], True, key=fits)]


def _fill_in_the_middle(
    text: ModelText, ask: GenerationRequest, context: Context, budget: int
) -> Prompt:
    """The last of the other files come first, as many as fit the budget."""
    marks = next((one for one in FIM_MARKS if len(text.ids_of(one)) == len(one)), None)
    if marks is None:
        param = "suffix" if ask.files is None else "input_suffix"
        raise BadRequest(
            f"{param}: {text.manifest.name} has no fill-in-the-middle tokens. Ask for a plain "
            "completion, or use a model that has them, such as granite-4.0-350m.",
            param,
        )
    prefix, suffix = text.escaper.escaped((ask.prompt, ask.suffix))
    file_mark = next((mark for mark in FILE_MARKS if text.ids_of([mark])), "\n\n")
    head = f"{file_mark}current\n" if ask.files else ""
    source = f"{head}{marks[0]}{prefix}{marks[1]}{suffix}{marks[2]}"
    tokens, left = text.prompt_tokens(source, context, "prompt"), list(ask.files or ())
    start = len(text.added_tokens(source))
    while left:
        file = text.escaper.escaped(left[-1])
        more = text.tokens(f"{file_mark}{file.filename}\n{file.text}", budget)
        if len(tokens) + len(more) > budget:
            break
        tokens[start:start] = more
        left.pop()
    return Prompt(tokens, dropped_files=len(left))


def _cuts(messages: Sequence[Message], question: int, step_bytes: int) -> Iterator[int]:
    """Yield where the kept messages may begin: at a user turn, or at a tool round after the last
    one.

    Cuts are about `step_bytes` apart, counted from the start. A growing conversation thus keeps the
    same cut, and its prompt cache, for several turns.
    """
    size = step = last = 0
    for at, message in enumerate(messages):
        if message.role == "user" or (at > question and message.calls):
            last = at
            if size // step_bytes > step or at == question:
                step = size // step_bytes
                yield at
        size += len(msgspec.json.encode(message))
    yield last


def _continued(
    text: ModelText, ask: GenerationRequest, files: Files, context: Context, budget: int
) -> Prompt:
    """Continue Ollama's `context`: the tokens of earlier turns, followed by the new one."""
    earlier = ask.context or ()
    text.check(earlier, "context")
    source = _next_turn(text, ask, text.decode(earlier[: context.tokens]))
    new = text.tokens(expanded(source, files), context.counted)
    excess = len(earlier) + len(new) - budget
    if not ask.truncate or excess <= 0:
        return Prompt([*earlier, *new], source)
    ends = [at for at, token in enumerate(earlier) if token in text.eos_tokens]
    for dropped in range(2, len(ends), 2):  # in pairs, after the first (system) message
        if ends[dropped] - ends[0] >= excess:
            return Prompt([*earlier[: ends[0]], *earlier[ends[dropped] :], *new], source, dropped)
    return _fresh(text, ask, files, context, budget)._replace(dropped_messages=max(1, len(ends)))


def _next_turn(text: ModelText, ask: GenerationRequest, earlier: str) -> str:
    """Return what follows the last token of the previous answer."""
    if ask.messages is None:
        return str(ask.prompt)
    new = [one for one in ask.messages if one.role != "system" or one.content not in earlier]
    before = Message(role="user", content="."), Message(role="assistant", content=PLACEHOLDER)
    return _around_placeholder(text, replace(ask, messages=(*before, *system_as_user(new))))[1]
