"""The messages between engines change only together with the protocol's version."""

from hashlib import sha256

from msgspec import inspect

from coeld.engine.parallel.transport import frames


def outline(kind) -> object:
    """Return the tags, field names and types of a message, in their order on the wire."""
    if hasattr(kind, "fields"):
        return getattr(kind, "tag", None), [(each.name, outline(each.type)) for each in kind.fields]
    if isinstance(kind, inspect.UnionType):
        return sorted(repr(outline(each)) for each in kind.types)
    if isinstance(kind, inspect.EnumType):
        return [each.value for each in kind.cls]
    inner = [getattr(kind, name, None) for name in ("item_type", "key_type", "value_type")]
    inner += getattr(kind, "item_types", ())
    return type(kind).__name__, getattr(kind, "values", ()), [*map(outline, filter(None, inner))]


def test_a_changed_message_needs_a_new_version() -> None:
    schema = outline(inspect.type_info(frames.Request | frames.PeerReply))
    digest = sha256(repr(schema).encode()).hexdigest()[:16]
    assert (frames.VERSION, digest) == (36, "3e73ac7d84c055fe"), "raise VERSION, and update both"
