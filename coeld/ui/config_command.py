"""`coeld config`: every key of agent.toml, explained, at its default."""

import argparse

from coeld.common.settings.config import example


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(run=run)


def run(_: argparse.Namespace) -> int:
    print(example(), end="")
    return 0
