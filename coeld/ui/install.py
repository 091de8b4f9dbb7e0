"""Installs a model for `coeld model add` and `coeld run`: check, tell the size, fetch, import."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from coeld.common.errors import ModelError
from coeld.common.store.manifest import Manifest
from coeld.common.store.staging import Staging, staged, unfinished
from coeld.common.store.store import Store, size_text
from coeld.importing.sources import ModelSource
from coeld.ui import precision_command
from coeld.ui.arguments import store_option
from coeld.ui.progress import Report, show_progress

if TYPE_CHECKING:
    from coeld.importing.checkpoint import Checkpoint
    from coeld.importing.download import Download


def install(store: Store, source: ModelSource, name: str, args: argparse.Namespace) -> Manifest:
    """`args` has `update` and the precision options. Raises CoeldError."""
    try:
        with staged(store, name) as staging, show_progress() as progress:
            return _import(staging, source, name, args, progress)
    except OSError as exc:
        raise ModelError(
            f"cannot use {exc.filename or store.root} ({exc.strerror or exc}): check the disk and "
            "the permissions, then run the same command again."
        ) from exc
    except KeyboardInterrupt:
        kept = unfinished(store).get(name)
        remove = f"coeld model rm {name} --unfinished{store_option(args, store)}"
        free = f", or free {size_text(kept)}: {remove}" if kept else ""
        print(f"\ninterrupted; run the same command again to continue{free}", file=sys.stderr)
        raise


def _import(
    staging: Staging, source: ModelSource, name: str, args: argparse.Namespace, progress: Report
) -> Manifest:
    # Half a second: numpy, onnx, tokenizers.
    from coeld.importing.importer import import_checkpoint, installed_bytes, require_new
    from coeld.importing.precision import Precision

    require_new(staging, name, args.update)
    with _opened(source, staging, progress) as (checkpoint, download):
        checkpoint.source = source.title or checkpoint.source
        checkpoint.licence = source.entry.licence if source.entry else checkpoint.licence
        # Choosing within a budget reads all weights: until then, 8 bits are the upper bound.
        choose = partial(precision_command.choose, args, checkpoint, name, progress)
        precision = Precision(8, args.trunk_bits, slices=args.slices) if args.budget else choose()
        size = min(installed_bytes(checkpoint, precision), args.budget or sys.maxsize)
        _announce(name, size, download.missing_bytes() if download else 0, staging)
        (download.start if download else staging.reserve)(size)
        precision = choose() if args.budget else precision
        options = {"precision": precision, "update": args.update}
        return import_checkpoint(staging, checkpoint, name, progress, **options)


@contextmanager
def _opened(
    source: ModelSource, staging: Staging, progress: Report
) -> Iterator[tuple["Checkpoint", "Download | None"]]:
    if isinstance(source.location, Path):
        from coeld.importing.open_checkpoint import open_checkpoint

        yield open_checkpoint(source.location), None
    else:
        from coeld.importing.hub import open_hub

        with open_hub(source.location, staging, progress) as opened:
            yield opened


def _announce(name: str, size: int, download_bytes: int, store: Store) -> None:
    download = f"{size_text(download_bytes)} to download, " if download_bytes else ""
    print(
        f"{name}: {download}about {size_text(size)} once installed in {store.root}", file=sys.stderr
    )
