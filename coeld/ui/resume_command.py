"""`coeld resume`: the end of what `coeld pause` began."""

import argparse

from coeld.ui.client import add_socket_options, request, socket_of


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_socket_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    with request(socket_of(arguments), "POST", "/resume"):
        print("This device is not paused any more.")
    return 0
