"""Writes a checkpoint to the store: the blobs part by part, then the manifest.

A wide feed-forward block becomes equal slices of its neurons, which add up to it exactly. A journal
in `partial/`, named after the source and the precision, records each finished part, so an
interrupted import goes on where it was; everything is deterministic, so it ends with the same hash.
"""

import hashlib
import json
from typing import Final

from msgspec import structs

from coeld.errors import ModelError
from coeld.importing.draft_head_import import DraftHeadImport
from coeld.importing.encoders.vision_import import VisionImport
from coeld.importing.families.drawing import Blueprint
from coeld.importing.formats.checkpoint import Checkpoint
from coeld.importing.formats.vocabulary import Vocabulary
from coeld.importing.journal import Journal
from coeld.importing.ngram_import import ngram_import, stored_embeddings
from coeld.importing.overlap import map_overlapped
from coeld.importing.progress import Progress, split
from coeld.importing.quantize.calibration import CalibrationPass, calibration_tokens
from coeld.importing.quantize.precision import Precision as Precision
from coeld.importing.quantize.precision import plan_import
from coeld.importing.quantize.requantizer import Requantizer
from coeld.importing.quantize.stripes import in_lot_order
from coeld.importing.quantize.transcoder import Transcoder
from coeld.store.manifest import Manifest, parse_manifest
from coeld.store.ngram_table import NgramTable
from coeld.store.shape import BlobRef
from coeld.store.staging import NothingToInstall, Staging
from coeld.store.store import Store, check_name
from coeld.store.tile_formats import LOW_BIT_FORMATS
from coeld.wire.demand import replaced_by_update

FRAMING_BYTES: Final = 8 << 10
"""The ONNX graph adds about this much to the weights of a blob."""
WRITERS: Final = 4
"""Each blob is flushed to the disk, which can serve the flushes of several threads at once."""

UNHASHED_PARTS: Final = ("sampling", "suppress_tokens", "vision", "draft_head")
NO_WORDS: Final = Vocabulary(b"", None, (), False, None)


def import_checkpoint(
    store: Store,
    checkpoint: Checkpoint,
    name: str,
    progress: Progress,
    *,
    precision: Precision | None = None,
    update: bool = False,
    repair: bool = False,
    vision: VisionImport | None = None,
    draft_head: DraftHeadImport | None = None,
    words: Vocabulary | None = None,  # the checkpoint's, if the caller has read it already
) -> Manifest:
    """Install a checkpoint under `name`; with `update`, as the next version of the model of that
    name, if there is one. With `repair`, only write the blobs, and raise NothingToInstall.

    Raises ModelError (name taken or impossible, store busy), BadModelFile, UnsupportedModel,
    DiskFull. Whatever stops it, no manifest is left, and the next call goes on.
    """
    with store.lock():
        before, precision = require_new(store, name, update or repair), precision or Precision()
        plan, builder = plan_import(checkpoint, precision)
        words = words or checkpoint.vocabulary(plan.shape.vocab) or NO_WORDS
        progress(0, checkpoint.bytes, "checking the source")
        journal = Journal(store, _journal_key(plan, builder, precision))
        if not plan.tied and "embedding" not in journal.parts:
            journal.parts.pop("head", None)  # an earlier release may have taken the model for tied
        written = sum(ref.bytes for refs in journal.parts.values() for ref in refs)
        if not (isinstance(store, Staging) and store.reserved):  # a download shrinks meanwhile
            store.require_free(installed_bytes(checkpoint, precision) + len(words.json) - written)
        ngrams = ngram_import(plan, precision)
        of_table, of_parts = split(progress, checkpoint.bytes, ngrams.source_bytes if ngrams else 0)
        table = ngrams.run(store, journal, of_table) if ngrams else None
        layers = _write_parts(store, plan, builder, words, table, journal, of_parts)
        drafter = draft_head.run(store, progress) if draft_head else None
        encoder = vision.run(store, progress) if vision else None
        checkpoint.verify()
        manifest = Manifest(
            name=name,
            source=checkpoint.source,
            licence=checkpoint.licence,
            shape=plan.shape,
            tied=plan.tied,
            embedding=journal.parts["head" if plan.tied else "embedding"][0],
            head=journal.parts["head"][0],
            trunk=tuple(layer[0] for layer in layers),
            experts=tuple(in_lot_order(plan, layer[1:]) for layer in layers),
            tokenizer=store.put(words.json) if words.json else None,
            chat_template=store.put(words.chat_template.encode()) if words.chat_template else None,
            bos_token=words.bos_token,
            eos_tokens=words.eos_tokens,
            add_bos=words.add_bos,
            statistics=precision.statistics,
            version=before.version + 1 if before else 1,
            sampling=words.sampling,
            suppress_tokens=words.suppress_tokens,
            vision=encoder,
            draft_head=drafter,
            replaces=replaced_by_update(before.hash, before.replaces) if before else (),
            ngram_table=table,
        )
        if before and (repair or _is_same(manifest, before)):
            journal.remove()
            same = f"the source is identical to version {before.version} of {name}"
            raise NothingToInstall(f"{same}: there is nothing to update.")
        parse_manifest(manifest.to_json())  # what could not be opened must not be installed
        store.save(manifest)
        journal.remove()
        progress(checkpoint.bytes, checkpoint.bytes, "done")
        return manifest


def _is_same(manifest: Manifest, before: Manifest) -> bool:
    """The hash leaves out some parts, and a fine-tune may have changed only those."""
    parts = ((getattr(manifest, key), getattr(before, key)) for key in UNHASHED_PARTS)
    changed = any(new and new != old for new, old in parts)
    return not changed and structs.replace(manifest, version=before.version).hash == before.hash


def installed_bytes(checkpoint: Checkpoint, precision: Precision) -> int:
    """Estimates the weights' size on disk from the headers. Raises BadModelFile,
    UnsupportedModel."""
    plan, builder = plan_import(checkpoint, precision)
    blobs = 4 + plan.shape.layers * (1 + plan.shape.experts)
    padding = builder.padding_bytes() if isinstance(builder, Requantizer) else 0
    table = ngram_import(plan, precision)
    table_bytes = table.installed_bytes if table else 0
    return builder.weights_bytes() + padding + blobs * FRAMING_BYTES + table_bytes


def require_new(store: Store, name: str, update: bool = False) -> Manifest | None:
    """Returns the installed model that an `update` replaces, if any. Raises ModelError if the name
    is taken and this is no update."""
    if check_name(name) not in store.names():
        return None
    if update:
        return store.manifest(name)
    raise ModelError(
        f"a model {name!r} is installed already. Choose another --name; or make this its next "
        f"version, with --update; or remove it first: coeld model rm {name}"
    )


def _journal_key(plan: Blueprint, builder: Requantizer | Transcoder, precision: Precision) -> str:
    """Hashes everything that the blobs depend on."""
    options = precision.bits, precision.trunk_bits, plan.slices
    store_format = "4, by stripe" if plan.shape.stripes > 1 else 3
    keeps_types = plan.checkpoint.kind == "gguf" and isinstance(builder, Transcoder)
    if keeps_types and any(t.type in LOW_BIT_FORMATS for t in plan.checkpoint.tensors.values()):
        store_format = f"{store_format}, not widened"  # earlier releases widened these types
    parts = (store_format, plan.checkpoint.fingerprint(), *options)
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


def _write_parts(
    store: Store,
    plan: Blueprint,
    builder: Requantizer | Transcoder,
    words: Vocabulary,
    table: NgramTable | None,
    journal: Journal,
    progress: Progress,
) -> list[list[BlobRef]]:
    """Write what the journal lacks; returns the blobs of each layer. Nothing is smoothed where
    nothing is rounded, or no text can be fed."""
    layers = {f"layer {index}": index for index in range(plan.shape.layers)}
    calibration = None
    saved = journal.state()
    if isinstance(builder, Requantizer) and builder.rounds and words.json:
        if saved and not all(f"layer {index}" in journal.parts for index in range(saved[0])):
            saved = None
        tokens = calibration_tokens(words.json)
        calibration = CalibrationPass(plan, tokens, saved)
        calibration.ngram_rows = stored_embeddings(table, store, tokens) if table else None
        builder.calibration = calibration
    parts = ["head", *layers] if plan.tied else ["head", "embedding", *layers]
    total = plan.checkpoint.bytes
    for number, part in enumerate(parts):
        progress(total * number // len(parts), total, part)
        if part in journal.parts:
            continue
        layer = layers.get(part)
        blobs = [builder.vocabulary_blob(part)] if layer is None else builder.layer_blobs(layer)
        refs = map_overlapped(lambda b: store.put(*b.pieces, tensors=b.tensors), blobs, WRITERS)
        journal.record(part, refs)
        del blobs  # the head's blob is large
        if calibration is not None:
            journal.save_state(calibration.layers, calibration.saved())
        plan.checkpoint.release(plan.reread)
    return [journal.parts[part] for part in layers]
