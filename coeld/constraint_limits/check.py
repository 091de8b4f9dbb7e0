"""Refuses a request whose schemas, grammar or regular expression are past the limits.

The entry's agent checks them before any engine gets the request.
"""

from coeld.constraint_limits.grammar_size import check_grammar
from coeld.constraint_limits.limits import PastLimit
from coeld.constraint_limits.schema_size import SchemaCounter
from coeld.errors import BadRequest
from coeld.wire.requests import GenerationRequest, OutputFormat


def check_limits(ask: GenerationRequest) -> None:
    """Raises BadRequest."""
    schemas = SchemaCounter()
    if ask.form:
        _check_form(ask.form, schemas)
    for tool in ask.tools:
        try:
            schemas.add(tool.parameters)
        except PastLimit as exc:
            raise BadRequest(f"tools: the schema of {tool.name!r} {exc}", "tools") from None


def _check_form(form: OutputFormat, schemas: SchemaCounter) -> None:
    try:
        if form.kind == "grammar":
            check_grammar(form.value, schemas)
        elif form.kind == "regex":
            schemas.regexes.add(form.value)
        elif isinstance(form.value, dict):
            schemas.add(form.value)
    except PastLimit as exc:
        if form.kind == "json_schema":
            raise BadRequest(f"response_format: the schema {exc}", "response_format") from None
        raise BadRequest(f"{form.kind}: it {exc}", form.kind) from None
