"""Checks the finished values of an answer against what the grammar could not enforce of their
schemas.

A worker process does that (coeld.engine.worker.schema_check), because a client's pattern can take
any time. It starts only for a value that needs it.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from coeld.constraint_limits.subschemas import subschemas_of
from coeld.engine.model.worker_client import OnDemandWorker
from coeld.engine.model.worker_messages import CheckValue, SchemaSetup
from coeld.engine.serving.text.calls import Parsed
from coeld.engine.serving.text.dialects import LLAMA, Expected
from coeld.engine.serving.text.schemas import IGNORED, Schema, arguments_schema, closed
from coeld.engine.serving.text.validation import problem
from coeld.errors import BadRequest
from coeld.wire.requests import GenerationRequest

CPU_S_MAX: Final = 2.0
"""A value whose check takes more processor time counts as invalid."""
NO_CONSTRAINTS: Final = (("uniqueItems", False), ("propertyNames", {"type": "string"}))
"""Generators of schemas often write these."""
PARTLY_ENFORCED: Final = frozenset(("oneOf", "minProperties", "maxProperties"))
"""Whether llguidance enforces these depends on the keywords around them."""

_WORKER: Final = OnDemandWorker("check of the schema", lambda: SchemaSetup(CPU_S_MAX))


class Unchecked(NamedTuple):
    """Pairs the JSON text of a finished value with its schema."""

    schema: Schema
    value: str


Check = Callable[[Sequence[Unchecked], Callable[[str], None]], None]
"""It passes the `first_fault` of the values to a function, at once or later."""


class SchemaChecks(NamedTuple):
    """Holds the schemas of a request that its grammar does not enforce fully."""

    form: Schema | None
    tools: dict[str, Schema]

    def of_answer(self, text: str, calls: Sequence[Parsed]) -> list[Unchecked]:
        """Return what has to be checked of a complete answer."""
        if calls or self.form is None:
            return [Unchecked(self.tools[name], one) for name, one in calls if name in self.tools]
        return [Unchecked(self.form, text)]


def checks_for(ask: GenerationRequest, expected: Expected) -> SchemaChecks:
    """`expected` has the schemas that the grammar is built from."""
    form, given = None, {tool.name: arguments_schema(tool) for tool in ask.tools}
    if ask.form and expected.form and ask.form.kind == "json_schema" and ask.form.value != {}:
        form = ask.form.value if _is_weakened(ask.form.value, expected.form.value) else None
    is_unconstrained = expected.dialect is LLAMA and bool(expected.form)  # a form can spell a call
    tools = {
        tool.name: given[tool.name]
        for tool in expected.tools
        if is_unconstrained or _is_weakened(given[tool.name], tool.parameters)
    }
    return SchemaChecks(form, tools)


def _is_weakened(given: Any, enforced: Schema) -> bool:
    """Return whether the grammar of `enforced` may allow a value that violates `given`."""
    if not isinstance(given, dict):
        return False
    keywords = {
        keyword
        for part in subschemas_of(given)
        for keyword, value in part.schema.items()
        if (keyword, value) not in NO_CONSTRAINTS
    }
    if keywords & IGNORED or enforced != closed(given):
        return True
    return bool(keywords & PARTLY_ENFORCED and problem(enforced, strict=True))


def first_fault(values: Sequence[Unchecked]) -> str:
    """Return what is wrong with the first invalid value, or an empty text. This waits for the
    worker. Raises Unavailable."""
    faults = (_WORKER.call(CheckValue(json.dumps(schema), value), str) for schema, value in values)
    return next(filter(None, faults), "")


def check_now(values: Sequence[Unchecked], then: Callable[[str], None]) -> None:
    then(first_fault(values))


def violation(fault: str) -> BadRequest:
    return BadRequest(
        f"response_format: the model's answer does not match the schema: {fault}. A grammar cannot "
        "enforce this part of the schema. State the rule in the prompt, or ask again.",
        "response_format",
        "schema_violation",
    )
