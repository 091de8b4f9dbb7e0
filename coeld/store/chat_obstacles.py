"""Finds what keeps a model from chatting, so that an import, `coeld doctor` and a request all give
the same cause."""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from coeld.errors import BadRequest
from coeld.store.chat_template import TEMPLATE_ERRORS, compile_template
from coeld.store.manifest import Manifest
from coeld.store.store import Store

QUESTION: Final = {"role": "user", "content": "coeld_question"}
ANSWER: Final = {"role": "assistant", "content": "coeld_answer"}
NO_TOKENIZER: Final = (
    "has no tokenizer that coeld can read, so it takes no text and can only be measured with "
    "`coeld bench`. Add it again with --update, from a folder with tokenizer.json or a GGUF file "
    "with a vocabulary."
)
SUPPLY_TEMPLATE: Final = "add it again with --update --chat-template FILE."
NO_TEMPLATE: Final = (
    "has no chat template, so it can only continue text (/v1/completions, `coeld ask --raw`). To "
    f"chat, {SUPPLY_TEMPLATE}"
)
"""These sentences follow the model's name."""


def obstacle_of(manifest: Manifest, store: Store) -> str:
    """Returns why an installed model cannot chat, to follow its name, or "" if it can."""
    if manifest.tokenizer is None:
        return NO_TOKENIZER
    if manifest.chat_template is None:
        return NO_TEMPLATE
    with suppress(OSError, ValueError):  # a missing or damaged file is fetched again
        return template_obstacle(store.blob_path(manifest.chat_template).read_text("utf-8"))
    return ""


def template_obstacle(written: str) -> str:
    """Returns why a template cannot put a question to a model, or "". Raises ValueError if it does
    not compile."""
    prompt, error = _rendered(written, [QUESTION])
    if QUESTION["content"] in prompt:
        return ""
    fault = f"fails on a plain question ({error})" if error else "leaves out the question"
    return f"has a chat template that {fault}. To chat, {SUPPLY_TEMPLATE}"


def ends_answers(written: str, ends: Collection[str]) -> bool:
    """Returns False if the template closes an answer with none of these end tokens. The first is
    its `eos_token`."""
    text, _error = _rendered(written, [QUESTION, ANSWER], next(iter(ends), ""))
    _before, found, after = text.rpartition(ANSWER["content"])
    return not (found and after.strip()) or any(end in after for end in ends)


def _rendered(written: str, messages: list[dict[str, str]], eos: str = "") -> tuple[str, str]:
    """Returns the text and "", or "" and the template's error."""
    template = compile_template(written)
    try:
        return template.render(
            messages=messages,
            tools=None,
            documents=None,
            add_generation_prompt=messages[-1] == QUESTION,
            bos_token="",
            eos_token=eos,
        ), ""
    except (*TEMPLATE_ERRORS, BadRequest) as exc:
        return "", repr(str(exc)[:120])
