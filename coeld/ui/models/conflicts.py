"""Reports models that were renamed because the swarm serves another model under their name."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from coeld.errors import CoeldError
from coeld.host.places import places
from coeld.settings.config import load
from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.swarm.models.conflicts import former_name
from coeld.wire.status import Check, DaemonStatus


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
