"""Turns the value of `--format` into a request's `response_format`."""

import argparse
import json
import sys
from pathlib import Path
from typing import Any, Final

from coeld.errors import ConfigError
from coeld.settings.text_files import foreign_syntax, read_whole_text

FILE_BYTES_MAX: Final = 8 << 20
"""This is the limit of a request's body."""
WRAPPERS: Final = (
    "response_format", "format", "json_schema", "schema",
    "function", "parameters", "input_schema", "inputSchema",
)  # fmt: skip
"""OpenAI's response formats and the tools of OpenAI, Anthropic and MCP nest a schema under these
keys."""
WRAPPER_TYPES: Final = ("json_schema", "json_object", "function", "custom")
CONSTRAINTS: Final = frozenset((
    "$ref", "$dynamicRef", "$recursiveRef", "type", "enum", "const",
    "allOf", "anyOf", "oneOf", "not", "if", "then", "else",
    "properties", "patternProperties", "additionalProperties", "unevaluatedProperties",
    "propertyNames", "required", "minProperties", "maxProperties",
    "dependencies", "dependentRequired", "dependentSchemas",
    "items", "prefixItems", "additionalItems", "unevaluatedItems", "minItems", "maxItems",
    "uniqueItems", "contains", "minContains", "maxContains",
    "minLength", "maxLength", "pattern",
    "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf",
))  # fmt: skip
OTHER_KEYWORDS: Final = frozenset((
    "$schema", "$id", "$anchor", "$dynamicAnchor", "$recursiveAnchor", "$vocabulary", "$comment",
    "$defs", "definitions", "title", "description", "default", "examples", "deprecated",
    "readOnly", "writeOnly", "format", "contentEncoding", "contentMediaType", "contentSchema",
))  # fmt: skip
"""On their own, these keywords of JSON Schema allow any object."""
ADVICE: Final = "Write --format json, or name a file with a JSON Schema."


def response_format(text: str) -> dict[str, Any]:
    """`text` is "json" or the path of a file. Raises ArgumentTypeError."""
    if text.lower() == "json":
        return {"type": "json_object"}
    schema = _unwrapped(_read_object(text))
    if schema == {"type": "json_object"}:
        return schema
    if schema and not schema.keys() & (CONSTRAINTS | OTHER_KEYWORDS):
        raise argparse.ArgumentTypeError(
            f'{text} has no keyword of JSON Schema, such as "type" or "properties", so it would '
            f"allow any answer. An example of the answer is not a schema. {ADVICE}"
        )
    if schema.keys() - OTHER_KEYWORDS and not schema.keys() & CONSTRAINTS:
        print(f'coeld: {text} allows any JSON: it has no "type" or "properties".', file=sys.stderr)
    return {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}


def _read_object(path: str) -> dict[str, Any]:
    try:
        found = json.loads(read_whole_text(Path(path), FILE_BYTES_MAX))
    except ConfigError as exc:
        raise argparse.ArgumentTypeError(f"{exc} {ADVICE}") from exc
    except json.JSONDecodeError as exc:
        offset, cause = foreign_syntax(exc.doc, exc.pos) or (exc.pos, exc.msg)
        located = json.JSONDecodeError(cause, exc.doc, offset)
        place = f"line {located.lineno}, column {located.colno}"
        raise argparse.ArgumentTypeError(
            f"{path} is not valid JSON: {place}: {cause.removesuffix(' at')}. {ADVICE}"
        ) from exc
    except (ValueError, RecursionError) as exc:
        raise argparse.ArgumentTypeError(f"{path} is not valid JSON: {exc}. {ADVICE}") from exc
    if not isinstance(found, dict):
        raise argparse.ArgumentTypeError(f"{path} holds no JSON object. {ADVICE}")
    return found


def _unwrapped(found: dict[str, Any]) -> dict[str, Any]:
    """An object that has constraints of its own is the schema, whatever other keys it has."""
    while found.get("type") in WRAPPER_TYPES or not found.keys() & CONSTRAINTS:
        inner = [found[key] for key in WRAPPERS if isinstance(found.get(key), dict)]
        if not inner:
            break
        found = inner[0]
    return found
