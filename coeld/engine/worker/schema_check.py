"""Checks a finished value against its JSON schema, for coeld.engine.serving.text.checks.

Tools often have schemas with mistakes, or in older drafts. Like the grammar, this reads every
schema as draft 2020-12 with the older forms of keywords, and skips a keyword that has no meaning.
Nothing is fetched: a reference to another document is such a keyword.
"""

import json
import signal
from collections.abc import Callable, Iterator
from fractions import Fraction
from functools import partial
from typing import Any, Final

from jsonschema import Draft7Validator, Draft202012Validator, ValidationError, validators
from referencing import Registry

from coeld.constraint_limits.subschemas import Schema, subschemas_of
from coeld.engine.model.worker_messages import CheckValue, SchemaSetup
from coeld.engine.worker.patterns import is_found

Errors = Iterator[ValidationError]
Keyword = Callable[[Any, Any, Any, Schema], Errors]
"""It takes a validator, the keyword's value, the value to check, and the subschema."""

MESSAGE_CHARS_MAX: Final = 300
CONDITIONS: Final = frozenset(("not", "if", "oneOf", "contains"))
"""Skipping a keyword within these could make a valid value fail, so they are skipped as a whole."""
STANDARD: Final = Draft202012Validator.VALIDATORS
META: Final = Draft202012Validator(Draft202012Validator.META_SCHEMA, registry=Registry())


class _TimeIsUp(BaseException):
    """No handler of a keyword's errors may catch it."""


class SchemaWorker:
    def __init__(self, setup: SchemaSetup) -> None:
        self._cpu_s_max, self._conditions = setup.cpu_s_max, 0
        keywords = {name: partial(self._guarded, name, one) for name, one in _keywords().items()}
        self._validator = validators.extend(Draft202012Validator, keywords)
        signal.signal(signal.SIGPROF, _stop)

    def handle(self, request: CheckValue) -> str:
        """Return what is wrong with the value, or an empty text."""
        try:
            signal.setitimer(signal.ITIMER_PROF, self._cpu_s_max)
            try:
                return self._fault(json.loads(request.schema), json.loads(request.value))
            finally:
                signal.setitimer(signal.ITIMER_PROF, 0)
        except _TimeIsUp:
            return f"checking it takes more than {self._cpu_s_max:g} s; simplify the schema"
        except RecursionError:
            return "it is nested too deeply to be checked"
        except ValueError:
            return "it cannot be read as JSON"

    def _fault(self, schema: Schema, value: Any) -> str:
        for part in [*subschemas_of(schema)]:  # another draft would bring its own keywords
            part.schema.pop("$schema", None)
        if not isinstance(schema.get("$id", ""), str):
            del schema["$id"]
        validator = self._validator(schema, registry=Registry())
        if (error := next(validator.iter_errors(value), None)) is None:
            return ""
        path, message = error.json_path[:MESSAGE_CHARS_MAX], error.message
        if len(message) > MESSAGE_CHARS_MAX:
            message = f"the value fails {error.validator}"
        return f"at {path}, {message}"

    def _guarded(
        self, name: str, keyword: Keyword, validator: Any, given: Any, value: Any, schema: Schema
    ) -> list[ValidationError]:
        """Return the first error of a keyword."""
        is_in_condition = bool(self._conditions)
        self._conditions += name in CONDITIONS
        try:
            error = next(iter(keyword(validator, given, value, schema) or ()), None)
            if error and not isinstance(error.validator, str) and _is_malformed(name, given):
                raise ValueError(name)
        except (RecursionError, MemoryError):
            raise
        except Exception:  # jsonschema expects a valid schema, and raises anything for another
            if is_in_condition:
                raise
            return []
        finally:
            self._conditions -= name in CONDITIONS
        return [error] if error else []


def _stop(*_: object) -> None:
    raise _TimeIsUp


def _is_malformed(name: str, given: Any) -> bool:
    """The subschemas of a keyword are judged when they are applied."""
    parts = given if isinstance(given, list) else [given]
    return not (any(isinstance(one, dict | bool) for one in parts) or META.is_valid({name: given}))


def _keywords() -> dict[str, Keyword]:
    bounds = ("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")
    return {
        **STANDARD,
        **{name: partial(_exclusive, name, bound) for name, bound in bounds},
        "dependencies": Draft7Validator.VALIDATORS["dependencies"],
        "items": _items,
        "properties": _properties,
        "format": _format,
        "multipleOf": _multiple_of,
        "pattern": _pattern,
    }


def _exclusive(
    name: str, bound: str, validator: Any, given: Any, value: Any, schema: Schema
) -> Errors:
    """In draft 4, it is a flag for the bound beside it."""
    if given is not False:
        yield from STANDARD[name](
            validator, schema[bound] if given is True else given, value, schema
        )


def _items(validator: Any, given: Any, value: Any, schema: Schema) -> Errors:
    """Before draft 2020-12, a list of items meant `prefixItems`."""
    if isinstance(given, list):
        rest = {"prefixItems": given, "items": schema.get("additionalItems", True)}
        yield from validator.descend(value, rest)
    else:
        yield from STANDARD["items"](validator, given, value, schema)


def _properties(validator: Any, given: Any, value: Any, schema: Schema) -> Errors:
    """A property without a schema leaves the others to be checked."""
    usable = {name: one for name, one in given.items() if isinstance(one, dict | bool)}
    yield from STANDARD["properties"](validator, usable, value, schema)


def _format(_validator: Any, given: Any, value: Any, _schema: Schema) -> Errors:
    """The grammar enforces the formats that coeld knows."""
    if isinstance(value, str):
        raise NotImplementedError(given)
    return iter(())


def _multiple_of(validator: Any, given: Any, value: Any, _schema: Schema) -> Errors:
    """In floating point, 0.3 is no multiple of 0.1."""
    if validator.is_type(value, "number") and Fraction(str(value)) % Fraction(str(given)):
        yield ValidationError(f"{value!r} is not a multiple of {given}")


def _pattern(_validator: Any, given: Any, value: Any, _schema: Schema) -> Errors:
    if isinstance(value, str) and not is_found(given, value):
        yield ValidationError(f"{value!r} does not match {given!r}")
