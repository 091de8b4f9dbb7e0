"""Continues a final assistant message that has reasoning, such as an interrupted answer.

Templates close the reasoning of a message, or drop it. So the message is appended to the generation
prompt as the model wrote it, which is also what the prefix cache holds.
"""

import re
from typing import Final

from msgspec.structs import replace

from coeld.engine.serving.text.chat_template import rendered
from coeld.engine.serving.text.dialects import HARMONY, LABELS, MESSAGE, thoughts_after
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.store.capabilities import CHANNEL
from coeld.wire.requests import GenerationRequest, Message

HARMONY_MARKS: Final = (
    f"{CHANNEL}analysis{MESSAGE}",
    f"<|end|><|start|>assistant{CHANNEL}final{MESSAGE}",
)


def resumed_prompt(text: ModelText, ask: GenerationRequest) -> str | None:
    """Return the prompt, or None if there is no reasoning to continue from. Raises BadRequest."""
    if not (ask.messages and (last := _final_message(text, ask))):
        return None
    prompt = rendered(text, replace(ask, messages=ask.messages[:-1]))
    marks = HARMONY_MARKS if text.dialect is HARMONY else _marks(prompt, text.written)
    if marks is None:
        return None
    opening, closing = marks
    return prompt + opening + last.reasoning + (last.content and closing + last.content)


def open_reasoning(text: ModelText, ask: GenerationRequest, prompt: str) -> str:
    """Return the unfinished reasoning with which `prompt` ends, or an empty text."""
    last = _final_message(text, ask)
    return last.reasoning if last and not last.content and prompt.endswith(last.reasoning) else ""


def _final_message(text: ModelText, ask: GenerationRequest) -> Message | None:
    """Return the message to continue, escaped, if it has reasoning."""
    last = ask.messages[-1] if ask.continue_final and ask.messages and ask.messages[1:] else None
    if not last or last.role != "assistant" or last.calls or not last.reasoning:
        return None
    escaped: Message = text.escaper.escaped(last)
    return escaped


def _marks(prompt: str, template: str) -> tuple[str, str] | None:
    """Return what opens and closes reasoning after `prompt`, with the template's line breaks."""
    if (thoughts := thoughts_after(prompt, "", template)) is None:
        return None
    opening = thoughts.begin + LABELS.get(thoughts.begin, "")
    if opening and f"{opening}\n" in _unescaped(template):
        opening += "\n"
    return opening, closing_of(thoughts.end, template)


def closing_of(end: str, template: str) -> str:
    """Return the marker that ends reasoning, with the template's line breaks around it."""
    closings = re.findall(rf"\n?{re.escape(end)}\n*", _unescaped(template))
    return str(max(closings, key=len, default=end))


def _unescaped(template: str) -> str:
    return template.replace("\\n", "\n")
