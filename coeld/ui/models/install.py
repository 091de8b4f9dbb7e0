"""Runs an installation on a terminal, for `coeld model add` and `coeld run`."""

import argparse
import sys
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from coeld.agent.shared_state.alias_file import set_own_defaults
from coeld.errors import CoeldError
from coeld.host.daemon_client import room_elsewhere
from coeld.importing.install import install
from coeld.importing.install_options import InstallHooks, InstallOptions
from coeld.importing.sources.pacing import DownloadLimits
from coeld.importing.sources.resolve import ModelSource
from coeld.settings.text_files import size_bytes
from coeld.store.encoders import EncoderManifest
from coeld.store.manifest import Manifest
from coeld.store.staging import unfinished
from coeld.store.store import Store
from coeld.ui.arguments import store_option
from coeld.ui.client import socket_of
from coeld.ui.models.precision import report_allocation
from coeld.ui.render.progress import show_progress
from coeld.units import size_text

RATE_MIN_BYTES_PER_S: Final = 1000
"""A lower rate limit is a forgotten unit."""


def add_download_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--limit-rate", type=_rate, metavar="RATE", help="download at most this fast, such as 2MB/s"
    )


def _rate(text: str) -> int:
    """Parses bytes per second. As in curl, 2M means 2 MiB."""
    size = text.lower().removesuffix("/s")
    with suppress(ValueError):
        rate = size_bytes(f"{size}ib" if size.endswith(("k", "m", "g")) else size)
        if rate >= RATE_MIN_BYTES_PER_S:
            return rate
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a rate of at least 1 kB/s; write bytes per second, such as 500kB or 2MB"
    )


def install_with_progress(
    store: Store,
    source: ModelSource,
    name: str,
    options: InstallOptions,
    args: argparse.Namespace,
    report: Path | None = None,
) -> Manifest | EncoderManifest:
    """Installs a model, and shows the progress on stderr. `args` has the store, the daemon and the
    rate limit, and `report` is the value of `--report`. Raises CoeldError."""
    options = replace(options, limits=DownloadLimits(bytes_per_s=args.limit_rate))
    on_allocation = None
    if report is not None:
        path = report if report.name else Path(f"{name}.svg")
        on_allocation = partial(report_allocation, name=name, path=path)
    try:
        with show_progress() as progress:
            hooks = InstallHooks(
                progress=progress,
                notify=lambda line: print(line, file=sys.stderr),
                disk_full_advice=partial(_disk_full_advice, args),
                save_defaults=set_own_defaults,
                on_wait=lambda line: print(line or "the download goes on", file=sys.stderr),
                on_allocation=on_allocation,
            )
            return install(store, source, name, options, hooks)
    except KeyboardInterrupt:
        kept = unfinished(store).get(name)
        remove = f"coeld model rm {name} --unfinished{store_option(args, store)}"
        free = f", or free {size_text(kept)}: {remove}" if kept else ""
        print(f"\ninterrupted; run the same command again to continue{free}", file=sys.stderr)
        raise


def _disk_full_advice(args: argparse.Namespace, needed_bytes: int) -> str:
    try:
        return room_elsewhere(socket_of(args), needed_bytes)
    except CoeldError:  # the configuration that names the socket is invalid
        return ""
