"""Reads what requests for vectors and for ranks have in common, and finds their ignored fields."""

from typing import Any, TypeVar

from msgspec import Struct

from coeld.agent.api.openai.ignored import others, report
from coeld.agent.api.openai.request import json_object, typed
from coeld.errors import BadRequest
from coeld.wire.requests import Embedded


class Strictness(Struct, frozen=True):
    strict: bool = False


class EncoderBody(Struct, kw_only=True):
    model: str | None = None
    truncate: bool | None = None
    """The default depends on the route."""
    keep_alive: float | str | None = None
    x_coeld: Strictness = Strictness()


Body = TypeVar("Body", bound=EncoderBody)
Ignored = tuple[str, ...]


def read_body(body: bytes, kind: type[Body]) -> tuple[Body, Ignored]:
    """Return the request, and the paths of its fields that have no effect. Raises BadRequest."""
    fields = json_object(body)
    params = typed(fields, kind)
    paths = [*others(fields, kind.__struct_fields__)]
    for name in kind.__struct_fields__:
        if isinstance(value := getattr(params, name), Struct) and fields.get(name):
            paths += others(fields[name], value.__struct_fields__, f"{name}.")
    if (ignored := report(paths)) and params.x_coeld.strict:
        advice = "Leave that out, or turn off x_coeld.strict."
        raise BadRequest(f"{', '.join(ignored)} would be ignored. {advice}", ignored[0])
    return params, ignored


def left_out(found: Embedded, ignored: Ignored) -> dict[str, Any]:
    """Return the keys of `x_coeld` that name the truncated texts and the ignored fields."""
    return {"truncated": found.truncated} | ({"ignored_fields": ignored} if ignored else {})
