"""Installs a model in a store: checks its name and the disk space, then downloads and imports it.

`coeld model add`, `coeld run` and the daemon's job process all call `install`. The importers are
loaded inside the functions, because numpy, onnx and tokenizers take half a second to import.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec import structs

from coeld.errors import BadModelFile, BadRequest, DiskFull, ModelError, UnsupportedModel
from coeld.importing.disk_time import DiskTime
from coeld.importing.install_options import InstallHooks, InstallOptions, choose_precision
from coeld.importing.own_template import OwnTemplate
from coeld.importing.progress import Progress, stage_of
from coeld.importing.sources.catalogue import entry_for
from coeld.importing.sources.ollama import PREFIX, OllamaModel, canonical
from coeld.importing.sources.pacing import Pacer
from coeld.importing.sources.resolve import ModelSource, from_catalogue, resolve
from coeld.importing.sources.stamps import record_stamp, stamp_of
from coeld.store.damage import installed, missing_files
from coeld.store.encoders import EncoderManifest, Encoders
from coeld.store.manifest import Manifest
from coeld.store.staging import NothingToInstall, Staging, staged
from coeld.store.store import Store
from coeld.units import size_text

if TYPE_CHECKING:
    from coeld.importing.draft_head_import import DraftHeadImport
    from coeld.importing.encoders.vision_import import VisionImport
    from coeld.importing.formats.checkpoint import Checkpoint
    from coeld.importing.sources.download import Download

PARTS: Final = {"vision": "vision encoder", "draft_head": "draft head"}
"""Names the parts that can be added to an installed model, by their fields in the manifest."""


def usable_source(
    text: str, notify: Callable[[str], None], template: OwnTemplate | None = None
) -> ModelSource:
    """Resolves a source. Ollama stores some models in a dialect of its own; if its file is refused,
    a name that the catalogue knows means the catalogue's. Raises ModelError."""
    try:
        source = resolve(text)
        if source.from_ollama and entry_for(source.title):
            _check_gguf(source.from_ollama.weights, source.title, template)
        return source
    except (BadModelFile, UnsupportedModel) as exc:
        if (entry := entry_for(PREFIX + canonical(text.strip()))) is None:
            raise
        why = f"Ollama's file cannot be imported ({str(exc).partition('. ')[0]})"
        if text.strip().lower().startswith(PREFIX):
            raise UnsupportedModel(
                f"{why}. Use the catalogue's: coeld model add {entry.name}"
            ) from exc
        notify(f"{why}: using {entry.name} from the catalogue")
        return from_catalogue(entry)


def _check_gguf(path: Path, title: str, template: OwnTemplate | None) -> None:
    from coeld.importing.encoders.encoder_import import open_local
    from coeld.importing.families import blueprint

    checkpoint = open_local(path)
    checkpoint.source, checkpoint.own_template = title, template
    checkpoint.vocabulary(blueprint(checkpoint).shape.vocab)


def install(
    store: Store, source: ModelSource, name: str, options: InstallOptions, hooks: InstallHooks
) -> Manifest | EncoderManifest:
    """Installs, updates or repairs a chat model or an embedding model. Raises CoeldError."""
    try:
        with staged(store, name) as staging:
            disk_time = DiskTime(staging.partial, hooks.notify)
            progress = _shared(hooks.progress, staging, disk_time)
            hooks = replace(hooks, progress=progress, on_start=disk_time.expect)
            try:
                if options.part:
                    return _add_part(staging, source, name, options.part, options, hooks)
                if options.repairs:
                    return _import(staging, source, name, options, hooks)
                return _import_and_record(staging, source, name, options, hooks)
            except DiskFull as exc:
                raise DiskFull(f"{exc}{hooks.disk_full_advice(staging.peak_bytes)}") from exc
    except NothingToInstall:
        manifest = installed(store, name) if options.damaged else None
        if manifest is None:
            raise
        if missing_files(store, manifest):
            raise _not_repaired(manifest) from None
        hooks.notify(f"{name} was damaged, and is repaired")
        return manifest
    except OSError as exc:
        raise ModelError(
            f"cannot use {exc.filename or store.root} ({exc.strerror or exc}): check the disk and "
            "the permissions, then run the same command again."
        ) from exc


def _shared(progress: Progress, staging: Staging, disk_time: DiskTime) -> Progress:
    """Also reports to a daemon on this store. Stages overlap, so the one furthest behind counts."""
    shares: dict[str, float] = {}

    def report(done: int, total: int, what: str) -> None:
        if total and what not in PARTS.values():  # a part counts its own bytes, from 0 again
            shares[stage_of(what)] = done / total
            staging.report(min(shares.values()))
        disk_time.progress(done, total, what)
        progress(done, total, what)

    return report


def _import_and_record(
    staging: Staging, source: ModelSource, name: str, options: InstallOptions, hooks: InstallHooks
) -> Manifest | EncoderManifest:
    """Also keeps a chat model's Modelfile and stamp, even if an update finds the same weights."""
    stamp = stamp_of(source)

    def record(manifest: Manifest | EncoderManifest | None) -> None:
        if isinstance(manifest, Manifest):
            record_stamp(staging, manifest, stamp)
            if source.from_ollama:
                _keep_modelfile(staging, source.from_ollama, manifest, options, hooks)

    try:
        manifest = _import(staging, source, name, options, hooks)
    except NothingToInstall:
        record(installed(staging, name))
        raise
    record(manifest)
    return manifest


def _keep_modelfile(
    store: Store,
    model: OllamaModel,
    manifest: Manifest,
    options: InstallOptions,
    hooks: InstallHooks,
) -> None:
    hooks.save_defaults(store, manifest.name, model.defaults)
    if model.defaults:
        hooks.notify(f"kept from its Modelfile: {', '.join(model.defaults.given())}")
    if model.omitted:
        replaced = "TEMPLATE" in model.omitted and manifest.chat_template
        whose = "your" if options.chat_template else "the GGUF file's"
        instead = f"; {whose} chat template is used" if replaced else ""
        hooks.notify(f"not kept from its Modelfile: {', '.join(model.omitted)}{instead}")


def _import(
    staging: Staging, source: ModelSource, name: str, options: InstallOptions, hooks: InstallHooks
) -> Manifest | EncoderManifest:
    from coeld.importing.encoders.encoder_import import EncoderFolder, EncoderImport
    from coeld.importing.importer import require_new
    from coeld.importing.omissions import omissions
    from coeld.importing.quantize.losses import Loss, loss_lines

    may_exist = options.update or options.repairs
    is_chat_model = require_new(staging, name, may_exist)
    is_encoder = name in Encoders(staging).names()
    if is_encoder and not may_exist:
        raise _taken(name, "an embedding model", "replace it with --update, ")
    with _opened(source, staging, options, hooks) as (checkpoint, download):
        checkpoint.source = source.title or checkpoint.source
        checkpoint.licence = source.entry.licence if source.entry else checkpoint.licence
        before = installed(staging, name) if options.repairs else None
        if before and before.source.partition("@")[0] != checkpoint.source.partition("@")[0]:
            raise _not_repaired(before)
        if not isinstance(checkpoint, EncoderFolder):
            if is_encoder:
                raise _taken(name, "an embedding model")
            return _import_chat_model(staging, source, checkpoint, download, name, options, hooks)
        if is_chat_model:
            raise _taken(name, "a chat model")
        quantized = _encoder_bits(options, source) == 8
        encoder = EncoderImport(checkpoint, quantized)
        hooks.notify_all(omissions(checkpoint, encoder.unused))
        hooks.notify_all(loss_lines([Loss(8, "its matrices")] if quantized else []))
        _reserve(name, encoder.installed_bytes, staging, download, hooks)
        return encoder.run(staging, name, hooks.progress, options.repairs)


def _import_chat_model(
    staging: Staging,
    source: ModelSource,
    checkpoint: "Checkpoint",
    download: "Download | None",
    name: str,
    options: InstallOptions,
    hooks: InstallHooks,
) -> Manifest:
    """Reports all that the headers tell before the download starts."""
    from coeld.importing.chat_check import chat_warnings
    from coeld.importing.families import blueprint
    from coeld.importing.families.drawing import untie_trained_head
    from coeld.importing.importer import import_checkpoint, installed_bytes
    from coeld.importing.omissions import omissions
    from coeld.importing.quantize.losses import loss_report

    if options.repairs and not options.slices:
        options = _with_slices_of(staging.manifest(name), checkpoint, options)
    words = checkpoint.vocabulary(blueprint(checkpoint).shape.vocab)
    before = staging.manifest(name) if options.update and name in staging.names() else None
    hooks.notify_all(source.entry.notes if source.entry else ())
    hooks.notify_all(chat_warnings(checkpoint, words, name, before))
    if options.budget_bytes:
        size = _size_within(checkpoint, options.budget_bytes, options)
    else:
        precision = choose_precision(checkpoint, _with_bits(options, source, checkpoint), hooks)
        size = installed_bytes(checkpoint, precision)
    vision = _vision_if_any(checkpoint, words.json if words else b"", source, options, hooks)
    head = _head_if_any(checkpoint, options, hooks)
    hooks.notify_all(omissions(checkpoint, _unused_tensors(checkpoint, vision, head)))
    losses = [loss for part in (vision, head) if part for loss in part.losses()]
    if not options.budget_bytes:
        hooks.notify_all(loss_report(checkpoint, precision, losses))
    if download:
        download.keep({*checkpoint.files, *(vision.paths if vision else ())})
    size += sum(part.installed_bytes for part in (vision, head) if part)
    _reserve(name, size, staging, download, hooks)
    if untie_trained_head(blueprint(checkpoint)):  # it reads weights, so it needs the download
        hooks.notify("its lm_head differs from its embedding: ignoring tie_word_embeddings")
    if options.budget_bytes:
        precision = choose_precision(checkpoint, options, hooks)
        hooks.notify_all(loss_report(checkpoint, precision, losses))
    return import_checkpoint(
        staging,
        checkpoint,
        name,
        hooks.progress,
        precision=precision,
        update=options.update,
        repair=options.repairs,
        vision=vision,
        draft_head=head,
        words=words,
    )


def _with_slices_of(
    installed: Manifest, checkpoint: "Checkpoint", options: InstallOptions
) -> InstallOptions:
    """A repair must slice the experts as they are installed, also if the default has changed."""
    from coeld.importing.quantize.precision import Precision, plan_import

    shape = installed.shape

    def matches(slices: int | None) -> bool:
        try:
            plan, _ = plan_import(checkpoint, Precision(options.bits, slices=slices))
        except UnsupportedModel:
            return False
        return plan.shape == shape

    candidates = None, shape.slices if shape.routing else shape.experts
    return replace(options, slices=next(filter(matches, candidates), None))


def _unused_tensors(
    checkpoint: "Checkpoint", *parts: "VisionImport | DraftHeadImport | None"
) -> set[str]:
    from coeld.importing.families import blueprint
    from coeld.importing.families.drawing import other_tensors
    from coeld.importing.ngram_import import is_table_tensor

    plan = blueprint(checkpoint)
    unused = {n for n in other_tensors(plan) if not (plan.shape.ngrams and is_table_tensor(n))}
    for part in filter(None, parts):
        unused = (unused - part.used) | part.unused
    return unused


def _size_within(checkpoint: "Checkpoint", budget_bytes: int, options: InstallOptions) -> int:
    """Choosing within a budget reads all weights: until then, 8 bits are the upper bound. The
    budget is one of memory, so an n-gram table comes on top."""
    from coeld.importing.families import blueprint
    from coeld.importing.importer import installed_bytes
    from coeld.importing.ngram_import import ngram_import
    from coeld.importing.quantize.precision import Precision

    table = ngram_import(blueprint(checkpoint, options.slices), Precision(4))
    widest = installed_bytes(checkpoint, Precision(8, options.trunk_bits, slices=options.slices))
    return min(widest, budget_bytes + (table.installed_bytes if table else 0))


def _vision_if_any(
    checkpoint: "Checkpoint",
    tokenizer: bytes,
    source: ModelSource,
    options: InstallOptions,
    hooks: InstallHooks,
) -> "VisionImport | None":
    """A model whose encoder cannot be used is installed for text."""
    from coeld.importing.encoders.vision_config import encoder_name
    from coeld.importing.encoders.vision_import import VisionImport
    from coeld.importing.families import blueprint

    try:
        found = _vision_source(checkpoint, source)
        if found is checkpoint and not encoder_name(checkpoint):
            return None
        return VisionImport(found, blueprint(checkpoint).shape, tokenizer, options.bits != 32)
    except (BadModelFile, UnsupportedModel) as exc:
        hooks.notify(f"installing it for text only: {exc}")
        return None


def _head_if_any(
    checkpoint: "Checkpoint", options: InstallOptions, hooks: InstallHooks
) -> "DraftHeadImport | None":
    from coeld.importing.draft_head_import import DraftHeadImport, head_prefix
    from coeld.importing.families import blueprint

    try:
        if head_prefix(checkpoint):
            bits = 4 if options.budget_bytes else options.bits
            return DraftHeadImport(
                checkpoint, blueprint(checkpoint).shape, bits, options.trunk_bits
            )
    except (BadModelFile, UnsupportedModel) as exc:
        hooks.notify(f"installing it without its draft head: {exc}")
    return None


def _add_part(
    staging: Staging,
    source: ModelSource,
    name: str,
    field: str,
    options: InstallOptions,
    hooks: InstallHooks,
) -> Manifest:
    from coeld.importing.draft_head_import import DraftHeadImport
    from coeld.importing.encoders.vision_import import VisionImport
    from coeld.importing.omissions import warning
    from coeld.importing.quantize.losses import loss_lines

    manifest = staging.manifest(name)
    if getattr(manifest, field):
        raise ModelError(f"{manifest.name} has its {PARTS[field]} already.")
    tokenizer = staging.blob_path(manifest.tokenizer).read_bytes() if manifest.tokenizer else b""
    with _opened(source, staging, options, hooks) as (checkpoint, download):
        part: VisionImport | DraftHeadImport
        if field == "vision":
            found = _vision_source(checkpoint, source)
            part = VisionImport(found, manifest.shape, tokenizer, options.bits != 32)
        else:
            part = DraftHeadImport(checkpoint, manifest.shape, options.bits, options.trunk_bits)
        hooks.notify_all(warning("tensors", part.unused))
        hooks.notify_all(loss_lines(part.losses()))
        for flag in _without_effect(options):
            hooks.notify(f"warning: {flag} has no effect when only a {PARTS[field]} is added")
        if download:
            download.keep(part.paths)
        _reserve(manifest.name, part.installed_bytes, staging, download, hooks)
        whole = structs.replace(manifest, **{field: part.run(staging, hooks.progress)})
        staging.save(whole)
        return whole


def _without_effect(options: InstallOptions) -> list[str]:
    """Returns the options that do not apply to the part that is added."""
    given = {
        "--update": options.update,
        "--slices": options.slices,
        "--budget": options.budget_bytes,
    }
    given["--chat-template"] = bool(options.chat_template)
    if options.part == "vision":
        given["--trunk-bits"] = options.trunk_bits
        given[f"--bits {options.bits}"] = options.bits not in (None, 8, 32)
    return [flag for flag, value in given.items() if value]


def _vision_source(checkpoint: "Checkpoint", source: ModelSource) -> "Checkpoint":
    """Returns the mmproj file beside a GGUF file, or else the checkpoint itself."""
    from coeld.importing.encoders.vision_import import local_projector
    from coeld.importing.formats.gguf import GgufFile

    if source.from_ollama and source.from_ollama.projector:
        return GgufFile(source.from_ollama.projector)
    if (
        isinstance(source.location, Path)
        and checkpoint.config.get("general.architecture") != "clip"
    ):
        return local_projector(source.location) or checkpoint
    return checkpoint.open_projector() or checkpoint


def _opened(
    source: ModelSource, staging: Staging, options: InstallOptions, hooks: InstallHooks
) -> AbstractContextManager[tuple["Checkpoint", "Download | None"]]:
    template = options.chat_template
    if isinstance(source.location, Path):
        from coeld.importing.encoders.encoder_import import open_local

        checkpoint = open_local(source.location)
        checkpoint.own_template = template
        return nullcontext((checkpoint, None))
    from coeld.importing.sources.hub import open_hub

    pacer, whole = Pacer(options.limits, hooks.on_wait), not options.part
    return open_hub(source.location, staging, hooks.progress, pacer, source.entry, template, whole)


def _reserve(
    name: str, size: int, staging: Staging, download: "Download | None", hooks: InstallHooks
) -> None:
    """Reports the size, and checks that the disk has room for it."""
    missing = download.missing_bytes() if download else 0
    fetch = f"{size_text(missing)} to download, " if missing else ""
    hooks.notify(f"{name}: {fetch}about {size_text(size)} once installed in {staging.root}")
    if download:
        download.start(size)
    else:
        staging.reserve(size)
    hooks.on_start(missing, size - staging.imported_bytes())


def _encoder_bits(options: InstallOptions, source: ModelSource) -> int:
    if options.chat_template:
        raise BadRequest("an embedding model has no chat template: leave out --chat-template.")
    if (
        options.bits not in (None, 8, 32)
        or options.trunk_bits
        or options.slices
        or options.budget_bytes
    ):
        raise BadRequest(
            "an embedding model is stored in 8 bits, or in float32 with --bits 32: leave out the "
            "other precision options."
        )
    return int(options.bits or (source.entry.bits if source.entry else 8))


def _with_bits(
    options: InstallOptions, source: ModelSource, checkpoint: "Checkpoint"
) -> InstallOptions:
    """Applies a catalogue entry's width to its safetensors, unless the user has chosen one."""
    if options.bits or source.entry is None or checkpoint.kind == "gguf":
        return options
    return replace(options, bits=source.entry.bits)


def _not_repaired(manifest: Manifest | EncoderManifest) -> ModelError:
    return ModelError(
        f"{manifest.name} is installed already, but some of its files are missing, and this "
        f"command does not produce them. Repeat the one that installed it from {manifest.source}, "
        "with the same options. If this was that command, an earlier version of coeld stored the "
        "model differently: replace it, with --update."
    )


def _taken(name: str, kind: str, advice: str = "") -> ModelError:
    return ModelError(
        f"{kind} {name!r} is installed already. Choose another --name, {advice}or remove it "
        f"first: coeld model rm {name}"
    )
