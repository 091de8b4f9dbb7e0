"""`coeld model`: add, list and remove the models of this device."""

import argparse
import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from coeld.errors import ModelError
from coeld.importing.catalogue import catalogue, find
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store, name_after
from coeld.ui import precision_command

if TYPE_CHECKING:
    from coeld.importing.importer import Progress

INTERRUPTED: Final = 130
"""Exit status after Ctrl-C, as shells use it."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    store = argparse.ArgumentParser(add_help=False)
    store.add_argument(
        "--store", type=Path, metavar="DIR", help="where models are kept (`model list` says where)"
    )
    add = commands.add_parser("add", parents=[store], help="install a model")
    add.add_argument(
        "model",
        metavar="NAME|SOURCE",
        help="a known model, a GGUF file, a Hugging Face folder, or hf:ORG/NAME[@REVISION]",
    )
    add.add_argument("--name", help="what to call it (default: after the file, or as it is known)")
    add.add_argument(
        "--update", action="store_true",
        help="make it the next version of the model of that name; running devices go over to it",
    )  # fmt: skip
    precision_command.add_arguments(add)
    add.set_defaults(run=_add)
    listing = commands.add_parser("list", parents=[store], help="show installed and known models")
    listing.add_argument("--json", action="store_true", help="for programs")
    listing.set_defaults(run=_list)
    remove = commands.add_parser("rm", parents=[store], help="remove a model")
    remove.add_argument("name", metavar="NAME")
    remove.set_defaults(run=_remove)


def _store(args: argparse.Namespace) -> Store:
    return Store(args.store or default_store())


def _add(args: argparse.Namespace) -> int:
    precision_command.check(args)
    store = _store(args)
    start = time.monotonic()
    try:
        with _progress() as progress:
            manifest = _install(store, args, progress)
    except KeyboardInterrupt:
        print("\ninterrupted; run the same command again to continue", file=sys.stderr)
        return INTERRUPTED
    _report(store, manifest, time.monotonic() - start)
    return 0


def _is_source(text: str) -> bool:
    """Whether it names a file, a folder or a repository on the hub, not a known model."""
    is_file = text.lower().endswith(".gguf") or Path(text).exists()
    return text.startswith("hf:") or "/" in text or is_file


def _install(store: Store, args: argparse.Namespace, progress: "Progress") -> Manifest:
    """The model that was asked for; one that is known and installed already as it is."""
    known = None if _is_source(args.model) else find(args.model)
    name = args.name or (known.name if known else name_after(args.model))
    as_it_is = known and not (args.name or args.update or precision_command.is_given(args))
    if as_it_is and name in store.names():
        return store.manifest(name)
    # Half a second: numpy, onnx, tokenizers.
    from coeld.importing.importer import import_checkpoint, require_new
    from coeld.importing.open_checkpoint import open_checkpoint

    require_new(store, name, args.update)
    checkpoint = open_checkpoint(known.source if known else args.model, progress)
    if known:
        checkpoint.licence = known.licence
    precision = precision_command.choose(args, checkpoint, name, progress)
    options = {"precision": precision, "update": args.update}
    return import_checkpoint(store, checkpoint, name, progress, **options)


def _report(store: Store, manifest: Manifest, seconds: float) -> None:
    shape = manifest.shape
    cut = f" in {shape.slices} slices each" if shape.slices > 1 else ""
    if manifest.version > 1:
        print(f"version {manifest.version}: running devices go over to it, see coeld status")
    print(
        f"{manifest.name}: {_megabytes(_stored_bytes(manifest))} in {store.root}, "
        f"{shape.layers} layers of {shape.routed} experts{cut}, {seconds:.1f} s\n"
        f"try: coeld bench {manifest.name}"
    )


def _list(args: argparse.Namespace) -> int:
    store = _store(args)
    names = store.names()
    installed = [_describe(store, name) for name in names]
    known = [
        {
            "name": entry.name,
            "description": entry.description,
            "licence": entry.licence,
            "download_bytes": entry.download_bytes,
        }
        for entry in catalogue()
        if entry.name not in names
    ]
    if args.json:
        print(json.dumps({"installed": installed, "available": known}, indent=1))
        return 0
    _print_table(store, installed, known)
    return 0


def _describe(store: Store, name: str) -> dict[str, Any]:
    """One installed model. A damaged one is listed with its error, so that it can be removed."""
    try:
        manifest = store.manifest(name)
    except ModelError as exc:
        return {"name": name, "error": str(exc)}
    return {
        "name": name,
        "hash": manifest.hash,
        "version": manifest.version,
        "bytes": _stored_bytes(manifest),
        "layers": manifest.shape.layers,
        "experts": manifest.shape.routed,
        "context_tokens": manifest.shape.context_max,
        "source": manifest.source,
        "licence": manifest.licence,
    }


def _print_table(
    store: Store, installed: list[dict[str, Any]], known: list[dict[str, Any]]
) -> None:
    print(f"installed in {store.root}:" if installed else f"nothing installed in {store.root}")
    for model in installed:
        if "error" in model:
            print(f"  {model['name']}  DAMAGED: {model['error']}")
        else:
            print(
                f"  {model['name']}  {_megabytes(model['bytes'])}, {model['layers']} layers of "
                f"{model['experts']} experts, {model['licence']}, from {model['source']}"
            )
    if known:
        print("available (coeld model add NAME):")
    for model in known:
        print(
            f"  {model['name']}  {_megabytes(model['download_bytes'])} to download, "
            f"{model['licence']}: {model['description']}"
        )


def _remove(args: argparse.Namespace) -> int:
    store = _store(args)
    store.remove(args.name)
    print(f"removed {args.name} from {store.root}")
    return 0


def _stored_bytes(manifest: Manifest) -> int:
    return sum(ref.bytes for ref in manifest.blobs())


def _megabytes(count: int) -> str:
    return f"{count / 1e6:.1f} MB"


@contextmanager
def _progress() -> Iterator["Progress"]:
    """A bar for each stage on a terminal; elsewhere a line whenever a stage is 10 % further."""
    if not sys.stderr.isatty():
        said = ""

        def say(done: int, total: int, what: str) -> None:
            nonlocal said
            share = done * 10 // max(total, 1)
            line = f"{_stage(what)} {share * 10} % of {_megabytes(total)}"
            if line != said:
                print(line, file=sys.stderr, flush=True)
            said = line

        yield say
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn("{task.description:<12}"),
        BarColumn(),
        DownloadColumn(),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True)) as bars:
        tasks: dict[str, Any] = {}

        def show(done: int, total: int, what: str) -> None:
            stage = _stage(what)
            if stage not in tasks:
                tasks[stage] = bars.add_task(stage, total=total)
            bars.update(tasks[stage], completed=done, total=total)

        yield show


def _stage(what: str) -> str:
    return what if what in ("downloading", "unpacking", "measuring") else "importing"
