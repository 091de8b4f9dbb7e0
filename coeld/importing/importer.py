"""Checkpoint to store: build and write the blobs part by part, then the manifest.

A wide feed-forward block becomes equal slices of its neurons, which add up to it exactly. A journal
in `partial/`, named after the source and the precision, records each finished part, so an
interrupted import goes on where it was; everything is deterministic, so it ends with the same hash.
"""

import hashlib
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from coeld.common.errors import ModelError
from coeld.common.store.manifest import Manifest, parse_manifest
from coeld.common.store.onnx_blobs import Blob
from coeld.common.store.shape import (
    BlobRef,
)
from coeld.common.store.store import Store, check_name
from coeld.importing.calibration import Calibration, calibration_tokens
from coeld.importing.checkpoint import Checkpoint
from coeld.importing.draft_head_import import DraftHeadImport
from coeld.importing.journal import Journal
from coeld.importing.precision import Precision as Precision
from coeld.importing.precision import plan_import
from coeld.importing.requantizer import Requantizer
from coeld.importing.stripes import in_lot_order
from coeld.importing.vision_import import VisionImport
from coeld.importing.vocabulary import Vocabulary

Progress = Callable[[int, int, str], None]
"""(done bytes, total bytes, what): called often, with rising `done`."""

FRAMING_BYTES: Final = 8 << 10
"""About what the ONNX graph adds to the weights of a blob."""

NO_WORDS: Final = Vocabulary(b"", None, (), False, None)


def import_checkpoint(
    store: Store,
    checkpoint: Checkpoint,
    name: str,
    progress: Progress,
    *,
    precision: Precision | None = None,
    update: bool = False,
    vision: VisionImport | None = None,
    draft_head: DraftHeadImport | None = None,
) -> Manifest:
    """Install a checkpoint under `name`; with `update`, as the next version of the model of that
    name, if there is one.

    Raises ModelError (name taken or impossible, store busy), BadModelFile, UnsupportedModel,
    DiskFull. Whatever stops it, no manifest is left, and the next call goes on.
    """
    with store.lock():
        before = require_new(store, name, update)
        precision = precision or Precision()
        extras = vision, draft_head
        return _Import(store, checkpoint, name, precision, progress, before, *extras).run()


def installed_bytes(checkpoint: Checkpoint, precision: Precision) -> int:
    """About how much disk the weights will take, from the checkpoint's headers alone.

    Raises BadModelFile, UnsupportedModel.
    """
    plan, builder = plan_import(checkpoint, precision)
    blobs = 4 + plan.shape.layers * (1 + plan.shape.experts)
    padding = builder.padding_bytes() if isinstance(builder, Requantizer) else 0
    return builder.weights_bytes() + padding + blobs * FRAMING_BYTES


def require_new(store: Store, name: str, update: bool = False) -> Manifest | None:
    """The model of that name, which an `update` is to replace. Raises ModelError when there is one
    and it is no update."""
    if check_name(name) not in store.names():
        return None
    if update:
        return store.manifest(name)
    raise ModelError(
        f"a model {name!r} is installed already. Choose another --name; or make this its next "
        f"version, with --update; or remove it first: coeld model rm {name}"
    )


@dataclass
class _Import:
    """One run of an import; the store is locked."""

    _store: Store
    _checkpoint: Checkpoint
    _name: str
    _precision: Precision
    _progress: Progress
    _before: Manifest | None
    _vision: VisionImport | None
    _draft_head: DraftHeadImport | None

    def __post_init__(self) -> None:
        self._blueprint, self._builder = plan_import(self._checkpoint, self._precision)
        self._shape = self._blueprint.shape
        self._words = self._checkpoint.vocabulary(self._shape.vocab) or NO_WORDS
        layers = [f"layer {index}" for index in range(self._shape.layers)]
        self._parts = ["head", *([] if self._blueprint.tied else ["embedding"]), *layers]

    def run(self) -> Manifest:
        self._progress(0, self._checkpoint.bytes, "checking the source")
        journal = Journal(self._store, self._key())
        self._store.require_free(self._wanted_bytes(journal.parts))
        self._write_parts(journal)
        head = self._draft_head.run(self._store, self._progress) if self._draft_head else None
        vision = self._vision.run(self._store, self._progress) if self._vision else None
        self._checkpoint.verify()
        manifest = structs.replace(self._manifest(journal.parts), vision=vision, draft_head=head)
        before = self._before
        if before and structs.replace(manifest, version=before.version).hash == before.hash:
            journal.remove()
            raise ModelError(
                f"this is what version {before.version} of {self._name} consists of: there "
                "is nothing to update."
            )
        parse_manifest(manifest.to_json())  # what could not be opened must not be installed
        self._store.save(manifest)
        journal.remove()
        self._progress(self._checkpoint.bytes, self._checkpoint.bytes, "done")
        return manifest

    def _key(self) -> str:
        """Of everything that the blobs depend on."""
        options = self._precision.bits, self._precision.trunk_bits, self._blueprint.slices
        store_format = "4, by stripe" if self._shape.stripes > 1 else 3
        parts = (store_format, self._checkpoint.fingerprint(), *options)
        return hashlib.sha256(json.dumps(parts).encode()).hexdigest()

    def _write_parts(self, journal: Journal) -> None:
        calibration, total = self._calibrate(journal), self._checkpoint.bytes
        for number, part in enumerate(self._parts):
            self._progress(total * number // len(self._parts), total, part)
            if part in journal.parts:
                continue
            blobs = self._build(part)
            journal.record(part, [self._store.put(*b.pieces, tensors=b.tensors) for b in blobs])
            if calibration is not None:
                journal.save_state(calibration.layers, calibration.states.tobytes())
            self._checkpoint.release()

    def _calibrate(self, journal: Journal) -> Calibration | None:
        """None where nothing is rounded, or no text can be fed: nothing is smoothed then."""
        builder, saved = self._builder, journal.state()
        if not (isinstance(builder, Requantizer) and builder.rounds and self._words.json):
            return None
        if saved and not all(f"layer {index}" in journal.parts for index in range(saved[0])):
            saved = None
        tokens = calibration_tokens(self._words.json)
        builder.calibration = Calibration(self._blueprint, tokens, saved)
        return builder.calibration

    def _text(self, data: bytes) -> BlobRef | None:
        return self._store.put(data) if data else None

    def _build(self, part: str) -> Iterator[Blob]:
        if part.startswith("layer "):
            yield from self._builder.layer_blobs(int(part.removeprefix("layer ")))
        else:
            yield self._builder.vocabulary_blob(part)

    def _wanted_bytes(self, journal: dict[str, list[BlobRef]]) -> int:
        """About what is still to be written."""
        total = installed_bytes(self._checkpoint, self._precision) + len(self._words.json)
        return max(0, total - sum(ref.bytes for refs in journal.values() for ref in refs))

    def _manifest(self, refs: dict[str, list[BlobRef]]) -> Manifest:
        words = self._words
        layers = [refs[f"layer {index}"] for index in range(self._shape.layers)]
        (head,) = refs["head"]
        (embedding,) = refs.get("embedding", [head])
        return Manifest(
            name=self._name,
            source=self._checkpoint.source,
            licence=self._checkpoint.licence,
            shape=self._shape,
            tied=self._blueprint.tied,
            embedding=embedding,
            head=head,
            trunk=tuple(layer[0] for layer in layers),
            experts=tuple(in_lot_order(self._blueprint, layer[1:]) for layer in layers),
            tokenizer=self._text(words.json),
            chat_template=self._text((words.chat_template or "").encode()),
            bos_token=words.bos_token,
            eos_tokens=words.eos_tokens,
            add_bos=words.add_bos,
            statistics=self._precision.statistics,
            version=self._before.version + 1 if self._before else 1,
            sampling=words.sampling,
        )
