"""Reads the chat template that the owner supplies with `--chat-template`."""

import json
import re
from pathlib import Path
from typing import Final, NamedTuple

from coeld.errors import BadRequest, ConfigError
from coeld.settings.text_files import read_whole_text

FILE_BYTES_MAX: Final = 16 << 20
"""A tokenizer_config.json, which may hold the template, has up to a few megabytes."""
CHARS_MAX: Final = 4 << 20
TAGS_MAX: Final = 5_000
"""A template at either limit takes Jinja seconds to compile. Real ones have hundreds of tags."""


class OwnTemplate(NamedTuple):
    """Holds a template that replaces the source's."""

    text: str
    file_name: str


def read_own_template(path: Path) -> OwnTemplate:
    """Reads Jinja text, or the key chat_template of a JSON file. The result does not depend on the
    file's encoding or line endings. Raises BadRequest."""
    from coeld.store.chat_template import compile_template  # jinja2

    try:
        text = read_whole_text(path, FILE_BYTES_MAX)
    except ConfigError as exc:
        raise BadRequest(f"--chat-template: {exc}") from exc
    if path.suffix.lower() == ".json":
        text = _from_json(path, text)
    if not text.strip():
        raise BadRequest(f"--chat-template: {path} is empty. Name a file with a Jinja template.")
    if len(text) > CHARS_MAX or text.count("{{") + text.count("{%") > TAGS_MAX:
        raise BadRequest(
            f"--chat-template: {path} is too large for a template, which may have {CHARS_MAX:,} "
            f"characters and {TAGS_MAX:,} tags. Check the path."
        )
    try:
        compile_template(text)
    except ValueError as exc:
        raise BadRequest(
            f"--chat-template: {path} is not a valid Jinja template ({str(exc)[:200]}). Correct "
            "it; Ollama's Go templates cannot be used."
        ) from exc
    return OwnTemplate(re.sub(r"\r\n?", "\n", text), path.name)


def _from_json(path: Path, text: str) -> str:
    try:
        found = json.loads(text)
    except json.JSONDecodeError as exc:
        raise BadRequest(
            f"--chat-template: {path} is not valid JSON: {exc.msg} (line {exc.lineno}, column "
            f"{exc.colno}). Correct it, or save the template itself as a .jinja file."
        ) from exc
    except (ValueError, RecursionError):
        found = None
    if isinstance(found, dict) and isinstance(template := found.get("chat_template"), str):
        return template
    raise BadRequest(
        f"--chat-template: {path} is not a JSON object with one text under the key chat_template. "
        "Save the template itself as a .jinja file."
    )
