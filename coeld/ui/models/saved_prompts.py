"""Deletes the saved prompts of a model that a command removes, also while no daemon runs."""

import argparse
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from coeld.errors import CoeldError
from coeld.host import saved_prompts
from coeld.host.places import places
from coeld.settings.config import load
from coeld.store.store import SERVICE_STATE, Store


@contextmanager
def deleting_prompts(args: argparse.Namespace, store: Store, name: str) -> Iterator[None]:
    """Delete them after the block has removed the model. If a damaged manifest or configuration
    prevents that, the daemon deletes them (coeld.agent.prompt_sweeper)."""
    versions: set[str] = set()
    with suppress(CoeldError, OSError):
        versions = {manifest.hash for manifest in store.versions(name)}
    yield
    with suppress(CoeldError):
        config = load(args.config)
        of_service = store.root == SERVICE_STATE / "store" and not config.device.state_dir
        state_dir = SERVICE_STATE if of_service else places(config).state_dir
        saved_prompts.sweep(state_dir, lambda model: model not in versions)
