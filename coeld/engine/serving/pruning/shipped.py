"""Finds the pruning schedules that ship with coeld, in schedules.toml (see scripts/schedules).

They apply to the weights of one source at one precision. A model's hash cannot identify those,
because it also changes with the store's format and with how the experts are sliced.
"""

import tomllib
from importlib.resources import files
from typing import Final

import msgspec

from coeld.engine.serving.pruning.search import METHOD
from coeld.store.fields import Matrices
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef, expert_matrices, matrix_form, trunk_matrices
from coeld.wire.pruning import Schedules

FILE: Final = files("coeld.engine.serving.pruning") / "schedules.toml"


class ShippedSchedules(msgspec.Struct, frozen=True):
    """Holds the result of one model's search, and what it depends on."""

    source: str
    """It names a commit of the hub, which fixes the contents of the files."""
    bits: dict[str, list[int]]
    method: int
    schedules: Schedules


def read_shipped() -> dict[str, ShippedSchedules]:
    """Return the entries by the names under which scripts/schedules installs their models."""
    return msgspec.convert(tomllib.loads(FILE.read_text("utf-8")), dict[str, ShippedSchedules])


def shipped_schedules(manifest: Manifest) -> Schedules:
    """Return the schedules that were measured on the same weights, if there are any."""
    for entry in read_shipped().values():
        is_of_source = (entry.source, entry.method) == (manifest.source, METHOD)
        if is_of_source and entry.bits == weight_bits(manifest):
            return entry.schedules
    return ()


def weight_bits(manifest: Manifest) -> dict[str, list[int]]:
    """Return the bit widths that occur in each part of a model."""
    shape, layers = manifest.shape, enumerate(manifest.trunk)
    experts = ((own, ref) for own, ref in manifest.shaped_experts() if not ref.empty)
    parts: dict[str, list[tuple[BlobRef, Matrices]]] = {
        "trunk": [(ref, trunk_matrices(shape, ref.tiled, layer)) for layer, ref in layers],
        "experts": [(ref, expert_matrices(own, ref.tiled)) for own, ref in experts],
        "head": [(manifest.head, (("head", shape.vocab, shape.hidden),))],
    }
    return {
        part: sorted({matrix_form(ref, *each).bits for ref, matrices in blobs for each in matrices})
        for part, blobs in parts.items()
    }
