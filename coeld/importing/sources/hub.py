"""Opens a model on the Hugging Face hub as a checkpoint, without fetching its weights.

Configuration, tokenizer and tensor headers come first, so that a model coeld cannot run costs no
gigabytes. The weights follow during the import (`coeld.importing.sources.download`).
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import requests

from coeld.errors import (
    BadChecksum,
    BadModelFile,
    FetchFailed,
    ModelError,
    UnknownModel,
    UnsupportedModel,
)
from coeld.importing.encoders.encoder_config import (
    LENGTH,
    MODULES,
    PROMPTS,
    is_encoder,
    pooling_folder,
    read_encoder_config,
    refuse_gguf_encoder,
)
from coeld.importing.encoders.encoder_import import EncoderFolder
from coeld.importing.encoders.vision_import import choose_projector
from coeld.importing.families import blueprint, check_family
from coeld.importing.formats.checkpoint import Checkpoint, unusable
from coeld.importing.formats.folder import CONFIG, TEXT_BYTES_MAX, Folder, read_config
from coeld.importing.formats.gguf import PART_NAME, TABLE_FILE, GgufFile
from coeld.importing.formats.hf_folder import (
    CARD,
    COMPARED,
    INDEX,
    PROCESSORS,
    TEXTS,
    WHOLE,
    HfFolder,
    check_quantization,
    shards,
)
from coeld.importing.formats.hf_vocabulary import COMPATIBLE
from coeld.importing.formats.refusals import refuse_adapter
from coeld.importing.own_template import OwnTemplate
from coeld.importing.progress import Progress
from coeld.importing.sources.catalogue import CatalogueEntry, pinned_entry, pinned_folder
from coeld.importing.sources.download import Download
from coeld.importing.sources.hub_client import HubFile, Repository, new_session
from coeld.importing.sources.hub_failures import MissingRevision
from coeld.importing.sources.hub_reference import (
    PREFIX,
    SUFFIX,
    HubReference,
    parse_reference,
    select_gguf,
)
from coeld.importing.sources.pacing import DownloadLimits, Pacer
from coeld.store.staging import Staging

LOOKUP_LIMITS: Final = DownloadLimits(outage_s=8, first_contact_s=0, retry_after_max_s=5)
"""These apply when only a configuration is fetched."""


@contextmanager
def open_hub(
    reference: HubReference,
    staging: Staging,
    progress: Progress,
    pacer: Pacer,
    entry: CatalogueEntry | None,
    template: OwnTemplate | None,
    whole: bool,
) -> Iterator[tuple[Checkpoint, Download]]:
    """Yields a checked checkpoint, and the download to start before it is imported. Unless it must
    be a `whole` model, it may hold only a draft head or a vision encoder. Raises ModelError."""

    def attempt() -> tuple[Checkpoint, Download]:
        try:
            repository = Repository(reference, session, pacer)
        except MissingRevision:
            if entry is None:
                raise
            repository = _at_main(entry, session, pacer)
        download = Download(repository, staging, progress)
        neighbours = frozenset(repository.files)
        if (pinned := entry or pinned_folder(reference)) and pinned.files:
            repository.files = _pinned_files(pinned, repository.files)
        try:
            if _is_gguf(repository):
                checkpoint = _open_gguf(repository, download, entry)
            else:
                checkpoint = _open_safetensors(repository, download)
            checkpoint.neighbours = neighbours
            checkpoint.own_template = template
            if whole and not isinstance(checkpoint, EncoderFolder):
                checkpoint.vocabulary(blueprint(checkpoint).shape.vocab)
        except (BadModelFile, UnsupportedModel) as exc:
            download.forget_headers()
            message = str(exc).replace(str(download.folder), reference.repository)
            raise type(exc)(message) from exc
        return checkpoint, download

    with new_session() as session:
        yield pacer.retry(attempt)


def _at_main(entry: CatalogueEntry, session: requests.Session, pacer: Pacer) -> Repository:
    """Return the main branch of a catalogue entry whose commit is gone, if it has the same file.
    Publishers squash their history. Raises FetchFailed."""
    if entry.sha256:
        pinned = parse_reference(entry.source)
        latest = Repository(replace(pinned, revision="main"), session, pacer)
        with suppress(UnknownModel):
            found = [latest.files[name].sha256 for name in select_gguf(pinned, latest.files)]
            if found == [entry.sha256]:
                return latest
        if latest.offline:
            raise latest.offline
    raise FetchFailed(
        f"the publisher of {entry.name} has removed the commit that the catalogue names, and its "
        "present files are not known to be the same. To install them all the same: "
        f"{_unpinned_command(entry)}"
    )


def _pinned_files(entry: CatalogueEntry, listed: dict[str, HubFile]) -> dict[str, HubFile]:
    """Leaves out what the catalogue has no hash for, so that a mirror cannot add a template or a
    tokenizer. The model card only states the licence. Raises BadChecksum."""
    names = entry.files.keys() & listed.keys()
    files = {name: _pinned_file(entry, [listed[name]], entry.files[name]) for name in names}
    return files | ({CARD: listed[CARD]} if CARD in listed else {})


def _pinned_file(entry: CatalogueEntry, parts: list[HubFile], sha256: str) -> HubFile:
    """Returns a file with the catalogue's hash, which a mirror or the cache may not list. Raises
    BadChecksum if another one is listed."""
    if len(parts) > 1 or parts[0].sha256 not in ("", sha256):
        raise BadChecksum(
            f"{parts[0].path} on the hub is not the file that the catalogue has for {entry.name}: "
            "its sha256 differs. Check HF_ENDPOINT and your proxy. To install it all the same: "
            f"{_unpinned_command(entry)}"
        )
    return parts[0].pinned_to(sha256)


def _unpinned_command(entry: CatalogueEntry) -> str:
    pinned = parse_reference(entry.source)
    source = f"{PREFIX}{pinned.repository}" + (f":{pinned.selector}" if pinned.selector else "")
    return f"coeld model add {source} --name {entry.name}"


def fetch_config(source: str) -> tuple[dict[str, Any], str]:
    """Fetches only config.json, and returns it with the source at its commit. Raises ModelError."""
    pacer = Pacer(LOOKUP_LIMITS, on_wait=lambda _: None)

    def attempt() -> tuple[dict[str, Any], str]:
        repository = Repository(parse_reference(source), session, pacer)
        if CONFIG not in repository.files:
            raise repository.offline or ModelError(
                f"{source} has no {CONFIG}: for a GGUF repository, name the original model's."
            )
        _save(repository, Path(folder), CONFIG)
        return read_config(Path(folder), repository.title), repository.title

    with new_session() as session, TemporaryDirectory() as folder:
        return pacer.retry(attempt)


def _is_gguf(repository: Repository) -> bool:
    files = repository.files.keys()
    only_gguf = not files & {WHOLE, INDEX} and any(map(SUFFIX.search, files))
    return bool(repository.reference.selector) or only_gguf


def _open_gguf(
    repository: Repository, download: Download, entry: CatalogueEntry | None
) -> Checkpoint:
    try:
        names = select_gguf(repository.reference, repository.files)
    except UnknownModel as exc:
        raise repository.offline or exc from None
    if repository.offline and (part := PART_NAME.fullmatch(names[0])) and len(names) < int(part[3]):
        raise repository.offline
    files = [repository.files[name] for name in names]
    entry = entry or pinned_entry(repository.reference, names[0])
    if entry and entry.sha256:
        paths = [download.add(_pinned_file(entry, files, entry.sha256))]
    else:
        paths = [*map(download.add, files)]
    tables = [file for name, file in repository.files.items() if TABLE_FILE.search(name)]
    checkpoint = GgufFile(paths[0], download, lambda: map(download.add, tables))
    checkpoint.source = f"{repository.title}:{names[0]}"
    refuse_gguf_encoder(checkpoint)
    if projector := choose_projector(names[0], repository.files):
        file = repository.files[projector]
        checkpoint.open_projector = lambda: GgufFile(download.add(file), download)
    return checkpoint


def _open_safetensors(repository: Repository, download: Download) -> Checkpoint:
    folder, title, files = download.folder, repository.title, repository.files
    refuse_adapter(files, title)
    tokenizers = {"tokenizer.json", f"{COMPATIBLE}/tokenizer.json"}
    complete = CONFIG in files and files.keys() & tokenizers and files.keys() & {WHOLE, INDEX}
    if repository.offline and not complete:
        raise repository.offline
    _save(repository, folder, CONFIG)
    config = read_config(folder, title)
    embeds = is_encoder(config, MODULES in files)
    if embeds:
        _check_encoder(repository, Folder(folder, title))
    else:
        check_family("huggingface", config, title)
    check_quantization(config, title)
    _save(repository, folder, INDEX)
    for name in [WHOLE] if WHOLE in files else shards(Folder(folder, title)):
        if name not in files:
            raise repository.offline or unusable(title, "model", f"{name[:200]!r} is missing")
        download.add(files[name])
    for name in (CARD, *TEXTS, *COMPARED, *PROCESSORS, *(f"{COMPATIBLE}/{text}" for text in TEXTS)):
        _save(repository, folder, name)
    return (EncoderFolder if embeds else HfFolder)(folder, title, download)


def _check_encoder(repository: Repository, folder: Folder) -> None:
    for name in (MODULES, LENGTH, PROMPTS):
        _save(repository, folder.folder, name)
    if pooling := pooling_folder(folder):
        _save(repository, folder.folder, f"{pooling}/{CONFIG}")
    read_encoder_config(folder)


def _save(repository: Repository, folder: Path, name: str) -> None:
    """Fetch a text file, if the repository has it. An earlier run's copy has no checksum."""
    file, path = repository.files.get(name), folder / name
    if file is None:
        return
    if file.size > TEXT_BYTES_MAX:
        raise unusable(repository.title, "model", f"{name} has more than {TEXT_BYTES_MAX} bytes")
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(repository.read(file))
