"""Serves a trained model on a TCP port, for the clients that people use."""

from collections.abc import Iterator
from pathlib import Path

from coeld.store.store import Store
from lab.daemons.agents import Daemon, serving
from lab.daemons.driver import free_ports


def serve(folder: Path, store: Store, model: str, budget_mb: int, context: int) -> Iterator[str]:
    """Run a daemon and yield its address, http://127.0.0.1:PORT."""
    (port,) = free_ports(1)
    one = Daemon(
        folder / "one",
        store.root,
        api={"tcp_port": port},
        memory={"budget_mb": budget_mb},
        model={"name": model},
        engine={"context_tokens": context},
    )
    try:
        one.start()
        one.wait(serving, within_s=180)
        yield f"http://127.0.0.1:{port}"
    finally:
        one.stop()
