"""Shared fixtures: a tiny imported model for every test, the real one where it is installed."""

import gc
import logging
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

from coeld.engine.worker.thread_pool import start_pool
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store
from lab import SWARM
from lab.daemons.agents import Daemon
from lab.daemons.loop_guard import take_findings
from lab.daemons.mosquitto import Mosquitto
from lab.isolation import isolate
from lab.models.importing import import_file, linked
from lab.models.tiny_gguf import write_tiny_llama
from lab.sizes import sized

pytest.register_assert_rewrite("tests.harness")

REAL_MODEL = "smollm2-135m-instruct"
GRANITE = "granite-3.1-1b-a400m"

# A shell that starts tests in the background has them ignore it, and so all that they start.
signal.signal(signal.SIGINT, signal.default_int_handler)

# asyncio's debug mode warns of callbacks by wall time, so a busy machine would add to any caplog.
logging.getLogger("asyncio").addFilter(lambda record: not str(record.msg).startswith("Executing "))

hypothesis.settings.register_profile(
    "seeded",
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],  # no assertion on wall time
)
hypothesis.settings.load_profile("seeded")

STATE_HOME = Path(tempfile.mkdtemp(prefix="coeld-tests-"))
"""Each worker has its own. It exists before the fixtures, because collecting tests runs code."""
STATE_HOME.chmod(0o755)  # some tests run commands as another user
isolate(STATE_HOME)

SERIAL = "tests/broker/", "tests/installed/", "tests/netlab/"
"""These run one after the other: they use mDNS, fixed ports, or labs that take the CPU first."""
CLIENTS = "tests/clients/"
"""These share one daemon."""
WITH_DAEMONS = (
    *SERIAL,
    CLIENTS,
    "tests/api/",
    "tests/faults/",
    "tests/fuzz/",
    "tests/promises/test_device.py",
    "tests/promises/test_releases.py",
)
UNGUARDED = "tests/installed/", "tests/netlab/"
"""Their daemons have default deadlines and no loop guard: they are installed, or run in a lab."""
GRANITE_FIXTURES = {"granite_store", "family"}
WITHOUT_DAEMONS_ENVIRONMENT = {"PYTHONASYNCIODEBUG": "1", "OPENBLAS_NUM_THREADS": "1"}
"""Daemons get neither: they run as users have them, and debug mode makes them five times slower."""


def pytest_unconfigure() -> None:
    shutil.rmtree(STATE_HOME, ignore_errors=True)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Thousands of collected tests would make every garbage collection slow."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the extended tests, and group all for parallel workers. Daemons mostly wait, so their
    tests start first, and the others use the CPU time that they leave."""
    items[:] = sized([item for item in items if not item.get_closest_marker("full")], items)
    for item in items:
        if GRANITE_FIXTURES & {*item.fixturenames}:
            item.add_marker(pytest.mark.extended)
        group = f"{item.path.parent.name}.{item.path.stem}"
        if item.nodeid.startswith((*SERIAL, CLIENTS)):
            group = "serial" if item.nodeid.startswith(SERIAL) else "clients"
        item.add_marker(pytest.mark.xdist_group(group))
    items.sort(key=lambda item: [not item.nodeid.startswith(at) for at in (SERIAL, WITH_DAEMONS)])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    Daemon.default_swarm = "test" if item.nodeid.startswith(SERIAL) else SWARM
    markers = {marker.name for marker in item.iter_markers()}
    in_lab, is_timed = item.nodeid.startswith(UNGUARDED), "timing" in markers
    Daemon.is_steady = "measured" not in markers
    Daemon.has_long_deadlines = not (in_lab or is_timed)
    for name, value in WITHOUT_DAEMONS_ENVIRONMENT.items():
        if item.nodeid.startswith(WITH_DAEMONS):
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


@pytest.fixture(scope="module", autouse=True)
def loop_guard(request: pytest.FixtureRequest, tmp_path_factory) -> Iterator[None]:
    """Fail a file of tests if one of its agents has used the disk on its event loop."""
    findings, place = tmp_path_factory.getbasetemp() / "loop-guard.txt", request.node.nodeid
    is_guarded = place.startswith(WITH_DAEMONS) and not place.startswith(UNGUARDED)
    Daemon.loop_guard = findings if is_guarded else None
    yield
    if found := take_findings(findings):
        pytest.fail(f"use a thread for this: see coeld.host.disk_threads\n{found}", pytrace=False)


@pytest.fixture(scope="session", autouse=True)
def one_thread_pool() -> None:
    """ONNX Runtime wants to know before its first session in this process."""
    start_pool(1)


@pytest.fixture(scope="session")
def tiny_gguf(tmp_path_factory) -> Path:
    return write_tiny_llama(tmp_path_factory.mktemp("tiny") / "tiny.gguf", layers=3)


@pytest.fixture(scope="session")
def tiny_store(tmp_path_factory, tiny_gguf) -> Store:
    """Returns a store with the model "tiny": 3 layers of 8 experts."""
    store = Store(tmp_path_factory.mktemp("store"))
    import_file(store, tiny_gguf, "tiny")
    return store


@pytest.fixture(scope="session")
def tiny(tiny_store) -> Manifest:
    return tiny_store.manifest("tiny")


@pytest.fixture(scope="session")
def tiny_next_gguf(tmp_path_factory) -> Path:
    """Writes the tiny model with other weights, as its next version."""
    return write_tiny_llama(tmp_path_factory.mktemp("next") / "tiny.gguf", layers=3, seed=1)


@pytest.fixture
def two_versions(tmp_path, tiny_store, tiny_next_gguf) -> Store:
    """Returns a store of its own with "tiny" in its first and in a second version."""
    store = linked(tiny_store, tmp_path / "two")
    import_file(store, tiny_next_gguf, "tiny", update=True)
    return store


def _store_with(model: str) -> Store:
    """Returns the default store; skips the test if it lacks the model."""
    store = Store(default_store())
    if model not in store.names():
        pytest.skip(f"{model} is not in {default_store()}: scripts/test --extended --install")
    return store


@pytest.fixture(scope="session")
def real_store() -> Store:
    """Returns the store that holds SmolLM2, which scripts/test installs."""
    return _store_with(REAL_MODEL)


@pytest.fixture(scope="session")
def granite_store() -> Store:
    """Returns the store that holds Granite, a trained MoE model (scripts/test --extended)."""
    return _store_with(GRANITE)


@pytest.fixture
def mosquitto(tmp_path: Path) -> Iterator[Mosquitto]:
    broker = Mosquitto(tmp_path)
    broker.start()
    yield broker
    broker.stop()
