"""A model of full depth for speed measurements, from a checkpoint of a few layers.

Its layers repeat the checkpoint's, which are on disk and in memory once. A few layers of a large
model are still far larger than a CPU's cache, so each token reads them from memory.
"""

from itertools import cycle, islice
from typing import TypeVar
from unittest.mock import patch

from msgspec import structs

from coeld.importing.formats.checkpoint import Checkpoint
from coeld.importing.importer import import_checkpoint
from coeld.store import slices
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from lab.models.importing import quiet

T = TypeVar("T")


def import_few(store: Store, checkpoint: Checkpoint, name: str, share: float) -> Manifest:
    """`share`: of the whole model's layers. Experts get the slices or stripes of that model."""
    with patch.object(slices, "LOTS_MAX", int(slices.LOTS_MAX * share)):
        return import_checkpoint(store, checkpoint, name, quiet)


def repeated(few: Manifest, layers: int) -> Manifest:
    def all_of(some: tuple[T, ...]) -> tuple[T, ...]:
        return tuple(islice(cycle(some), layers))

    shape = structs.replace(few.shape, layers=layers, mixers=all_of(few.shape.mixers))
    trunk = list(all_of(few.trunk))
    if ngrams := shape.ngrams:  # only one layer has the table's projections
        for at in range(ngrams.layer + len(few.trunk), layers, len(few.trunk)):
            trunk[at] = trunk[at - 1]
    return structs.replace(few, shape=shape, trunk=tuple(trunk), experts=all_of(few.experts))
