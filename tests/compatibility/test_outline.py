"""The comparison of types accepts a change exactly if both sides can still read each other."""

from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec
import pytest
from msgspec import Meta, defstruct

from tests.compatibility.outline import Growth, breaks, outline

A, B, OPTIONAL = ("a", int), ("b", int), ("c", int, 0)


def array(*fields, **options):
    return defstruct("Array", fields, array_like=True, frozen=True, **options)


def mapping(*fields, **options):
    return defstruct("Mapping", fields, **options)


class Pair(NamedTuple):
    a: int
    b: int


class Triple(NamedTuple):
    a: int
    b: int
    c: int = 0


def enum(names: str):
    return IntEnum("Kind", names)


def strict(*fields):
    return mapping(*fields, forbid_unknown_fields=True)


def with_default(inner):
    return array(("inner", inner, inner()))


X, Y, Z = (array(A, tag=tag) for tag in "xyz")
CHANGES = {
    "an appended field": (array(A), array(A, OPTIONAL)),
    "an appended field without a default": (array(A), array(A, B)),
    "an inserted field": (array(A, OPTIONAL), array(A, ("d", int, 0), OPTIONAL)),
    "swapped fields": (array(A, B), array(B, A)),
    "a removed field": (array(A, B), array(A)),
    "a field in a default": (with_default(array(OPTIONAL)), with_default(array(OPTIONAL, (*B, 0)))),
    "a new key": (mapping(A, B), mapping(B, A, OPTIONAL)),
    "a new key where unknown ones are rejected": (strict(A), strict(A, OPTIONAL)),
    "a renamed key": (mapping(A), mapping(B)),
    "a longer named tuple": (array(("pair", Pair)), array(("pair", Triple))),
    "a longer tuple": (tuple[int, int], tuple[int, int, int]),
    "a new member of an enum": (enum("P Q"), enum("P Q R")),
    "a renumbered enum": (enum("P Q"), enum("Q P")),
    "a new message": (X | Y, X | Y | Z),
    "a wider bound": (Annotated[int, Meta(le=8)], Annotated[int, Meta(le=9)]),
}


def samples(kind) -> list:
    """Return values that use every field, member and bound of a type."""
    match (
        info := kind if isinstance(kind, msgspec.inspect.Type) else msgspec.inspect.type_info(kind)
    ):
        case msgspec.inspect.UnionType():
            return [value for member in info.types for value in samples(member)]
        case msgspec.inspect.EnumType():
            return [*info.cls]
        case msgspec.inspect.TupleType():
            return [tuple(samples(item)[0] for item in info.item_types)]
        case msgspec.inspect.IntType():
            return [info.le or 1]
    values = (
        ord(field.name) if len(field.name) == 1 else samples(field.type)[0] for field in info.fields
    )
    return [info.cls(*values)]


def agree(sent, received) -> bool:
    """Return whether the fields that both sides know have kept their meaning."""
    if isinstance(sent, IntEnum):
        return sent.name == received.name
    if isinstance(sent, msgspec.Struct):
        common = {*sent.__struct_fields__} & {*received.__struct_fields__}
        return all(agree(getattr(sent, name), getattr(received, name)) for name in common)
    return sent == received


def can_read(receiver, sender) -> bool:
    try:
        return all(
            agree(value, msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=receiver))
            for value in samples(sender)
        )
    except msgspec.ValidationError:
        return False


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_is_reported_if_msgspec_rejects_or_misreads_it(change: str) -> None:
    old, new = CHANGES[change]
    found = breaks(outline("message", old), outline("message", new), {})
    assert (not found) == (can_read(old, new) and can_read(new, old)), found


def test_a_changed_default_is_reported() -> None:
    old, new = (outline("message", mapping(("a", int, default))) for default in (0, 1))
    assert breaks(old, new, {}) == ["message/a: default was 0, and is 1"]


@pytest.mark.parametrize(("growth", "is_allowed"), [(Growth.NONE, 0), (Growth.NEW_FORMAT, 1)])
def test_a_hashed_type_gains_no_field_and_a_manifest_may(growth: Growth, is_allowed: bool) -> None:
    kind = strict if is_allowed else mapping
    old, new = (outline("value", list[kind(*fields)]) for fields in ([A], [A, OPTIONAL]))
    assert (not breaks(old, new, {"value": growth})) == is_allowed
