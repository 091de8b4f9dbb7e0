"""Reports models that were renamed because the swarm serves another model under their name."""

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from coeld.errors import CoeldError
from coeld.host.daemon_client import daemon_status
from coeld.host.places import places
from coeld.settings.config import load
from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.swarm.models.conflicts import former_name
from coeld.ui.client import POLL_S
from coeld.wire.status import Check, DaemonStatus

MEET_S: Final = 15.0
"""`coeld join` waits this long for the model lists of the other devices."""


def kept_models(store: Store, status: DaemonStatus | None) -> dict[str, str]:
    """Map the names of kept models, in the store or the swarm, to the names they had."""
    rows = status.models if status else ()
    found = {kept: row.name for row in rows for kept in row.conflicts}
    for shelf in (store, Encoders(store)):
        with suppress(CoeldError, OSError):  # a damaged or unreadable store is reported elsewhere
            for name in shelf.names():
                if "-" in name and (former := former_name(name, shelf.manifest(name).hash)):
                    found.setdefault(name, former)
    return dict(sorted(found.items()))


def describe(kept: str, former: str) -> str:
    return (
        f"two different models were installed as {former}. The swarm serves one under that name; "
        f"the other is kept as {kept}"
    )


def conflict_checks(store: Store, status: DaemonStatus | None) -> Iterator[Check]:
    """Yield a line of `coeld doctor` for each kept model. Nothing has to be done about them."""
    for kept, former in kept_models(store, status).items():
        yield Check("name conflict", describe(kept, former))


def own_models(status: DaemonStatus | None, config_path: Path | None) -> list[str]:
    """Name the models in this device's store. Only the daemon may be able to read it."""
    with suppress(CoeldError, OSError):
        root = status.agent.store_dir if status else places(load(config_path)).store_dir
        store = Store(Path(root))
        return store.names() + Encoders(store).names()
    return [row.name for row in status.models if status.node.me in row.devices] if status else []


def report_after_joining(socket: Path) -> None:
    """Print the name conflicts between a device that has just joined and its swarm."""
    with suppress(CoeldError, OSError):  # the device has joined, whatever happens here
        if status := daemon_status(socket):
            store = Store(Path(status.agent.store_dir))
            for kept, former in kept_models(store, _once_met(socket, status)).items():
                print(f"Note: {describe(kept, former)}.")
        else:
            print(
                "If the swarm has a different model under a name that is installed here, both are "
                "kept: `coeld model list` shows their names once this device runs."
            )


def _once_met(socket: Path, status: DaemonStatus) -> DaemonStatus:
    """Return the first status in which this device and another of its new swarm run their engines.
    By then both have announced their models."""
    deadline_s = time.monotonic() + MEET_S
    while time.monotonic() < deadline_s:
        running = [member for member in status.node.members if member.engine]
        if status.network.encrypted and len(running) > 1:
            break
        time.sleep(POLL_S)
        with suppress(CoeldError):  # it is restarting with the swarm's key
            status = daemon_status(socket) or status
    return status
