"""Compiles chat templates in Jinja2's sandbox, since they are code from the model's author.

A template gets the same functions and filters as in transformers (utils/chat_template_utils.py).
"""

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final
from weakref import WeakKeyDictionary

from jinja2 import Template, TemplateError, nodes, pass_eval_context
from jinja2.ext import Extension
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

from coeld.errors import BadRequest, UnsupportedModel
from coeld.wire.nesting import values_by_depth

INDENTATION_MAX: Final = 4 << 20
"""`tojson` may indent one prompt by this many characters. A deeply nested value of two bytes can
take a thousand."""

TEMPLATE_ERRORS: Final = (
    *(TemplateError, TypeError, ValueError, LookupError, AttributeError),
    *(ArithmeticError, RecursionError),
)
"""A template's code raises these for messages that it was not written for."""

_indentation: WeakKeyDictionary[nodes.EvalContext, int] = WeakKeyDictionary()
"""Counts those characters for each rendering that is under way."""


def compile_template(written: str) -> Template:
    """Raises ValueError if the text is not a valid template."""
    environment = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols", _Generation]
    )
    environment.globals["strftime_now"] = strftime_now
    environment.globals["raise_exception"] = _raise
    environment.filters["tojson"] = _tojson
    try:
        return environment.from_string(written)
    except (TemplateError, RecursionError, SyntaxError) as exc:
        raise ValueError(f"{type(exc).__name__}: {exc}") from exc


def checked(written: str, tokens: Mapping[str, str], source: str) -> str:
    """Validates the template of a model being imported, and returns it with definitions of the
    special `tokens` that it names. Raises UnsupportedModel."""
    used = {name: text for name, text in tokens.items() if name in written}
    # "+": the first line break of the template stays.
    lines = [f"{{% set {k} = {json.dumps(v, ensure_ascii=False)} +%}}" for k, v in used.items()]
    template = "".join(lines) + written
    try:
        compile_template(template)
    except ValueError as exc:
        raise UnsupportedModel(
            f"the chat template of {source} cannot be read ({str(exc)[:200]}), so the model "
            "cannot chat. Give a correct one with `coeld model add --chat-template FILE`."
        ) from exc
    return template


class _Generation(Extension):
    """{% generation %}…{% endgeneration %} marks for training what the assistant said."""

    tags = {"generation"}  # noqa: RUF012

    def parse(self, parser: Parser) -> nodes.Node:
        lineno = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.Scope(body, lineno=lineno)


def strftime_now(pattern: str, now_s: float | None = None) -> str:
    now = datetime.now(tz=UTC) if now_s is None else datetime.fromtimestamp(now_s, tz=UTC)
    return now.astimezone().strftime(pattern)


def _raise(message: Any) -> None:
    raise TemplateError(str(message))


@pass_eval_context
def _tojson(
    rendering: nodes.EvalContext, value: Any, ensure_ascii: bool = False, **options: Any
) -> str:
    """Raises BadRequest."""
    if indent := options.get("indent"):
        width = len(indent) if isinstance(indent, str) else indent
        levels = sum(depth * count for depth, count in enumerate(values_by_depth(value), 1))
        _indentation[rendering] = _indentation.get(rendering, 0) + width * levels
        if _indentation[rendering] > INDENTATION_MAX:
            raise BadRequest(
                "The tools, calls or documents are too large for this model's chat template, "
                f"which would indent them by more than {INDENTATION_MAX} characters. Send fewer, "
                "or nest them less deeply."
            )
    return json.dumps(value, ensure_ascii=ensure_ascii, **options)
