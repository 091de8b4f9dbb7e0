"""Defines and resolves the arguments that several commands share."""

import argparse
import os
import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from coeld.errors import ConfigError
from coeld.host.places import places
from coeld.settings.config import Config, load
from coeld.store.store import Store, default_store

COUNT_MAX: Final = 1 << 20
"""A larger number of tokens, threads or repeats is a mistake."""


def integer_in_range(first: int = 1, last: int = COUNT_MAX) -> Callable[[str], int]:
    """Returns an argparse `type` that accepts a whole number within these limits."""

    def number(text: str) -> int:
        if not (text.isascii() and text.isdigit() and first <= int(text) <= last):
            raise argparse.ArgumentTypeError(
                f"{text!r} is not a whole number from {first} to {last}"
            )
        return int(text)

    return number


def add_kv_bits_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--kv-bits",
        type=lambda text: int(text) if text.isdecimal() else text,
        choices=("auto", 8, 16),
        default="auto",
        help="KV cache precision (default: %(default)s); auto depends on the model's family",
    )


def add_measuring_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options of every measurement that runs in this process."""
    parser.add_argument(
        "--threads", type=integer_in_range(), metavar="N", help="CPU threads (default: automatic)"
    )
    add_kv_bits_option(parser)
    parser.add_argument("--store", type=Path, metavar="DIR", help="where models are kept")
    parser.add_argument("--json", action="store_true", help="print one JSON object")


def threads_of(args: argparse.Namespace) -> int:
    """Returns `--threads`, or what `engine.threads = 0` chooses. Raises StartError."""
    from coeld.engine.serving.bench.threads import choose_threads  # imports numpy

    return choose_threads(places(Config()).state_dir, threads=args.threads or 0)


def store_of(args: argparse.Namespace, to_change: bool = False) -> Store:
    """Returns `--store`, or the store of a daemon with this configuration. Raises ConfigError. A
    broken agent.toml is ignored if the command only reads, or if its store is named."""
    named = getattr(args, "config", None)
    try:
        config = load(named)
    except ConfigError as exc:
        if named or (to_change and not (args.store or os.environ.get("COELD_STORE"))):
            raise
        print(f"coeld: ignoring the configuration: {exc}", file=sys.stderr)
        config = Config()
    root = args.store or (places(config).store_dir if config.device.store_dir else default_store())
    return Store(root, config.device.disk_reserve_bytes)


def store_option(args: argparse.Namespace, store: Store) -> str:
    """Returns the option that a suggested command needs to reach this command's store."""
    return f" --store {shlex.quote(str(store.root))}" if args.store or args.config else ""
