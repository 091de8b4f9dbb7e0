"""Warns, before an import converts any weight, of whatever will keep the model from chatting."""

from collections.abc import Iterator
from hashlib import sha256
from typing import Final

from coeld.engine.serving.text.tokenizer import GEMMA_ENDS
from coeld.importing.formats.checkpoint import Checkpoint
from coeld.importing.formats.gguf import ROTATED
from coeld.importing.formats.vocabulary import Vocabulary
from coeld.store.chat_template import (
    LACKS_TEMPLATE,
    LACKS_TOKENIZER,
    SUPPLY_TEMPLATE,
    ends_answers,
    template_obstacle,
)
from coeld.store.manifest import Manifest

TEKKEN: Final = "tekken.json"
"""Only Mistral's own library reads this tokenizer."""


def chat_warnings(
    checkpoint: Checkpoint, words: Vocabulary | None, name: str, before: Manifest | None
) -> Iterator[str]:
    """`before` is the installed version that this import updates."""
    if ROTATED in checkpoint.config:
        yield (
            f"warning: {name} will answer nonsense: its weights need a Hadamard transform "
            f"({ROTATED}), which coeld does not compute. Use another model."
        )
    if words is None:
        unread = f" Its {TEKKEN} is not supported." if TEKKEN in checkpoint.neighbours else ""
        useless = " Until then, --chat-template has no effect." if checkpoint.own_template else ""
        yield f"warning: {name} {LACKS_TOKENIZER}{unread}{useless}"
        return
    template = words.chat_template
    if obstacle := (template_obstacle(template) if template else LACKS_TEMPLATE) or _endless(words):
        yield f"warning: {name} {obstacle}"
    if checkpoint.own_template:
        return
    for file in _templates_beside(checkpoint):
        yield (
            f"warning: {file!r} beside the GGUF file is not used. To use it, add --chat-template "
            "with its path."
        )
    installed = before and before.chat_template
    if installed and installed.sha256 != sha256((template or "").encode()).hexdigest():
        yield (
            f"warning: this update changes the chat template of {name}. To keep one that you "
            "supplied, repeat --chat-template."
        )


def _endless(words: Vocabulary) -> str:
    """Returns why answers will not end, or ""."""
    if not words.eos_tokens:
        return (
            "names no end token, so its answers end only at the token limit. Set eos_token in "
            "tokenizer_config.json, or tokenizer.ggml.eos_token_id in a GGUF file."
        )
    also = GEMMA_ENDS if f'"{GEMMA_ENDS[0]}"'.encode() in words.json else ()
    if not ends_answers(words.chat_template or "", (*words.eos_texts, *also)):
        return (
            "has a chat template that closes an answer with none of its end tokens "
            f"({', '.join(repr(end[:40]) for end in words.eos_texts[:8])}), so answers may not "
            f"stop. If the template belongs to another model, {SUPPLY_TEMPLATE}"
        )
    return ""


def _templates_beside(checkpoint: Checkpoint) -> list[str]:
    """An unused file of a Hugging Face folder is among its `omissions`."""
    names = checkpoint.neighbours if checkpoint.kind == "gguf" else ()
    found = (n for n in names if n.lower().endswith((".jinja", ".jinja2", "chat_template.json")))
    return sorted(name for name in found if "/" not in name)[:3]
