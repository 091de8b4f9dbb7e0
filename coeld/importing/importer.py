"""Checkpoint to store: read, smooth, quantise, write blobs, then the manifest.

Everything streams: experts are read, quantised and written one by one, so that the largest thing
in memory is one layer without its routed experts, or one expert. A wide feed-forward block becomes
equal slices of its neurons, which add up to it exactly. A journal in `partial/`, named after the
content of the source and the precision, records each finished part, so an interrupted import goes
on where it was; everything is deterministic, so it ends with the same model hash.
"""

import hashlib
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from coeld.compression.weights import quantize
from coeld.errors import ModelError, UnsupportedModel
from coeld.importing import onnx_blobs
from coeld.importing.allocation import Table, expert_bytes, trunk_bytes
from coeld.importing.calibration import Calibration, calibration_tokens, neurons
from coeld.importing.checkpoint import Checkpoint
from coeld.importing.families import blueprint
from coeld.importing.families.drawing import Blueprint
from coeld.importing.families.family import Source
from coeld.importing.onnx_blobs import FLOAT_BITS, Blob
from coeld.importing.vocabulary import Vocabulary
from coeld.store.manifest import FORMAT, Manifest, parse_manifest
from coeld.store.shape import (
    BlobRef,
    Form,
    Shape,
    head_form,
    trunk_matrices,
)
from coeld.store.statistics import Statistics
from coeld.store.store import Store, check_name, disk_errors

Progress = Callable[[int, int, str], None]
"""(done bytes, total bytes, what): called often, with rising `done`."""

FRAMING_BYTES: Final = 16 << 10
"""About what ONNX and padding to pages add to the weights of a blob."""
BLOCK_OF_3_BITS: Final = 32
"""At least, for the kernel."""

NO_WORDS: Final = Vocabulary(b"", None, (), False, None)

Floats = NDArray[np.float32]
Weights = dict[str, NDArray[Any]]


@dataclass(frozen=True, slots=True)
class Precision:
    """Bits per weight: 32 is float32."""

    bits: int | Table = 8
    """Of experts; or of each, per layer."""
    trunk_bits: int = 8
    """Of attention and shared experts. Embedding and head have 8 bits at least."""
    statistics: Statistics | None = None
    """From which `bits` follow; kept in the manifest."""
    slices: int | None = None
    """Of each feed-forward block; None: as follows from its sizes."""

    def table(self, shape: Shape) -> Table:
        """Per layer, the bits of each expert."""
        if isinstance(self.bits, int):
            return ((self.bits,) * shape.experts,) * shape.layers
        return self.bits


def import_checkpoint(
    store: Store,
    checkpoint: Checkpoint,
    name: str,
    progress: Progress,
    *,
    precision: Precision | None = None,
    update: bool = False,
) -> Manifest:
    """Install a checkpoint under `name`; with `update`, as the next version of the model of that
    name, if there is one.

    Raises ModelError (name taken or impossible, store busy), BadModelFile, UnsupportedModel,
    DiskFull. Whatever stops it, no manifest is left, and the next call goes on.
    """
    with store.lock():
        before = require_new(store, name, update)
        return _Import(store, checkpoint, name, precision or Precision(), progress, before).run()


def installed_bytes(checkpoint: Checkpoint, precision: Precision) -> int:
    """About how much disk the weights will take, from the checkpoint's headers alone.

    Raises BadModelFile, UnsupportedModel.
    """
    plan = blueprint(checkpoint, precision.slices)
    experts = [bits for row in precision.table(plan.shape) for bits in row]
    total = trunk_bytes(plan, precision.trunk_bits)
    total += sum(expert_bytes(plan, bits) for bits in experts)
    return total + (4 + plan.shape.layers + len(experts)) * FRAMING_BYTES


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

    def __post_init__(self) -> None:
        self._blueprint: Blueprint = blueprint(self._checkpoint, self._precision.slices)
        self._shape = self._blueprint.shape
        self._words = self._checkpoint.vocabulary(self._shape.vocab) or NO_WORDS
        self._trunk_bits = self._precision.trunk_bits
        self._bits = self._precision.table(self._shape)
        if self._blueprint.block < BLOCK_OF_3_BITS and any(3 in row for row in self._bits):
            raise UnsupportedModel(
                f"experts of 3 bits need blocks of {BLOCK_OF_3_BITS} weights at least, and the "
                f"widths of this model are multiples of {self._blueprint.block} only: add it with "
                "--bits 8, 4 or 2."
            )
        self._head_form = head_form(self._shape.hidden, self._trunk_bits)
        self._calibration = self._calibrate()
        plan = self._blueprint
        layers = [f"layer {index}" for index in range(self._shape.layers)]
        self._parts = ["head", *([] if plan.tied else ["embedding"]), *layers]

    def _calibrate(self) -> Calibration | None:
        """None where nothing is rounded, or no text can be fed: nothing is smoothed then."""
        exact = {FLOAT_BITS} == {self._trunk_bits, *(bits for row in self._bits for bits in row)}
        if exact or not self._words.json:
            return None
        return Calibration(self._blueprint, calibration_tokens(self._words.json))

    def run(self) -> Manifest:
        self._progress(0, self._checkpoint.bytes, "checking the source")
        path = self._store.partial / f"{self._key()}.journal"
        journal = read_journal(path, self._store)
        self._store.require_free(self._wanted_bytes(journal))
        with path.open("ab", buffering=0) as log:
            refs = {}
            for number, part in enumerate(self._parts):
                total = self._checkpoint.bytes
                self._progress(total * number // len(self._parts), total, part)
                refs[part] = self._finish(part, journal, log)
                self._checkpoint.release()
        self._checkpoint.verify()
        manifest = self._manifest(refs)
        before = self._before
        if before and structs.replace(manifest, version=before.version).hash == before.hash:
            path.unlink()
            raise ModelError(
                f"this is what version {before.version} of {self._name} consists of: there "
                "is nothing to update."
            )
        parse_manifest(manifest.to_json())  # what could not be opened must not be installed
        self._store.save(manifest)
        path.unlink()
        self._progress(self._checkpoint.bytes, self._checkpoint.bytes, "done")
        return manifest

    def _key(self) -> str:
        """Of everything that the blobs depend on."""
        parts = (FORMAT, self._checkpoint.fingerprint(), self._bits, self._trunk_bits)
        return hashlib.sha256(json.dumps(parts).encode()).hexdigest()

    def _finish(self, part: str, journal: dict[str, list[BlobRef]], log: FileIO) -> list[BlobRef]:
        """The blobs of a part, made now unless the journal has them."""
        refs = journal.get(part)
        if refs is None:
            refs = [self._store.put(*b.pieces, tensors=b.tensors) for b in self._build(part)]
            with disk_errors(self._store.partial):
                log.write(msgspec.json.encode((part, refs)) + b"\n")
        elif part.startswith("layer ") and self._calibration is not None:
            for _ in self._weights(part):  # for the hidden states that the next layer needs
                pass
        return refs

    def _text(self, data: bytes) -> BlobRef | None:
        return self._store.put(data) if data else None

    def _build(self, part: str) -> Iterator[Blob]:
        plan = self._blueprint
        if part.startswith("layer "):
            yield from self._build_layer(part)
            return
        weights = self._vocabulary_matrix(plan.head if part == "head" else plan.embedding, part)
        if part == "head":
            weights["norm"] = plan.norm.read(self._checkpoint)
        yield onnx_blobs.linear_blob(part, weights, self._head_form)

    def _build_layer(self, part: str) -> Iterator[Blob]:
        shape, plan = self._shape, self._blueprint
        several = self._weights(part)
        form = Form(self._trunk_bits, plan.block)
        yield onnx_blobs.linear_blob("trunk", trunk_weights(next(several), shape, form), form)
        for index, expert in enumerate(several):
            for own, place in enumerate(plan.places(index)):
                form = Form(self._bits[_layer(part)][place], plan.block)
                carried = self._calibration.carried(own) if self._calibration else (None, None)
                weights = expert_weights(neurons(expert, own, plan.slices), form, *carried)
                yield onnx_blobs.expert_blob(weights, shape)

    def _in_place(self, built: list[BlobRef]) -> tuple[BlobRef, ...]:
        """A layer's experts, which were built source by source."""
        slices = self._blueprint.slices
        return tuple(ref for own in range(slices) for ref in built[own::slices])

    def _weights(self, part: str) -> Iterator[dict[str, Floats]]:
        """A layer's trunk, then its experts (or dense block), smoothed, as float32."""
        plan, calibration, layer = self._blueprint, self._calibration, _layer(part)
        trunk = plan.trunk(layer)
        yield trunk if calibration is None else calibration.trunk(trunk)
        del trunk
        for index in range(len(plan.expert_sources)):
            expert = plan.expert(layer, index)
            if calibration is not None:
                expert = calibration.expert(index, expert)
            yield expert

    def _vocabulary_matrix(self, source: Source, name: str) -> Weights:
        vocab, hidden = source.shape
        bits, block = self._head_form
        if bits == FLOAT_BITS:
            return {f"{name}.w": source.read(self._checkpoint)}
        w = np.empty((vocab, hidden // block, block), np.uint8)
        s = np.empty((vocab, hidden // block), np.float32)
        for start, rows in self._blueprint.rows(source):
            part = slice(start, start + len(rows))
            found, s[part] = quantize(rows, bits, block)
            w[part] = found.reshape(len(rows), -1, block)
        return {f"{name}.w": w, f"{name}.s": s}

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
            experts=tuple(self._in_place(layer[1:]) for layer in layers),
            tokenizer=self._text(words.json),
            chat_template=self._text((words.chat_template or "").encode()),
            bos_token=words.bos_token,
            eos_tokens=words.eos_tokens,
            add_bos=words.add_bos,
            statistics=self._precision.statistics,
            version=self._before.version + 1 if self._before else 1,
            sampling=words.sampling,
        )


def _layer(part: str) -> int:
    return int(part.removeprefix("layer "))


def trunk_weights(layer: dict[str, Floats], shape: Shape, form: Form) -> Weights:
    """A layer without its routed experts, quantised, under the names of the manifest."""
    matrices = {name for name, _, _ in trunk_matrices(shape)}
    weights: Weights = {}
    for name, value in layer.items():
        weights |= onnx_blobs.matrix(value, name, form) if name in matrices else {name: value}
    return weights


def expert_weights(
    expert: dict[str, Floats],
    form: Form,
    into_gate: Floats | None = None,
    into_down: Floats | None = None,
) -> Weights:
    """An expert, quantised, under the names of the manifest: rows of gate and up alternate.

    `into_gate` (H,) and `into_down` (I,) are the mean squares of what the matrices read.
    """

    def woven(gate: Floats, up: Floats) -> Floats:
        return np.stack([gate, up], 1).reshape(2 * len(gate), *gate.shape[1:])

    fc1 = woven(expert["gate"], expert["up"])
    weights: Weights = dict(onnx_blobs.matrix(fc1, "fc1", form, into_gate))
    if "gate.b" in expert:
        weights["fc1.b"] = woven(expert["gate.b"], expert["up.b"])[None]
    down = np.ascontiguousarray(expert["down"])
    weights |= onnx_blobs.matrix(down, "fc2", form, into_down)
    if "down.b" in expert:
        weights["fc2.b"] = expert["down.b"][None]
    return weights


def read_journal(path: Path, store: Store) -> dict[str, list[BlobRef]]:
    """Finished parts whose blobs are still here. A line that a crash cut short is ignored."""
    parts = {}
    for line in path.read_bytes().splitlines() if path.exists() else []:
        with suppress(msgspec.MsgspecError, ValueError):
            part, refs = msgspec.json.decode(line, type=tuple[str, list[BlobRef]])
            parts[part] = refs
    return {part: refs for part, refs in parts.items() if all(map(store.has, refs))}
