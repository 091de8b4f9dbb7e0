"""Checks, for `coeld doctor`, that models can chat and that the settings apply to them."""

from collections.abc import Iterator
from contextlib import suppress

from coeld.errors import CoeldError
from coeld.store.chat_template import LACKS_TEMPLATE, obstacle_of
from coeld.store.store import Store
from coeld.wire.status import Check


def usability_checks(store: Store, context_setting: int) -> Iterator[Check]:
    """`context_setting` is engine.context_tokens. It serves all models, and a base model lacks a
    template on purpose, so neither fails the check."""
    names = []
    with suppress(CoeldError, OSError):  # a damaged or unreadable store is reported elsewhere
        names = store.names()
    for name in names:
        try:
            manifest = store.manifest(name)
        except (CoeldError, OSError):
            continue
        obstacle, limit = obstacle_of(manifest, store), manifest.shape.context_max
        if obstacle == LACKS_TEMPLATE:
            yield Check("suggestion", f"{name} {obstacle}")
        elif obstacle:
            yield Check("model", f"{name} cannot chat", f"It {obstacle}")
        if context_setting > limit:
            yield Check(
                "setting",
                f"engine.context_tokens = {context_setting} cannot raise the context of {name} "
                f"beyond its own limit of {limit} tokens",
            )
