"""The container image, built and run with Podman under the restrictions of deploy/compose.yaml."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from lab.installing import image
from lab.installing.image import PODMAN, podman
from lab.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(image.missing()), reason=image.missing())]
START_S = 120.0
LIMIT_BYTES = 800_000_000
PRINT_THREADS = "from coeld.host.cpu import topology; print(topology.thread_plans()[-1].threads)"
QUESTION = "--raw", "--temperature=0", "--max-tokens=8", f"--wait={START_S}", "hello"


@pytest.fixture(scope="module", autouse=True)
def built() -> None:
    image.build()


@pytest.fixture
def volume() -> Iterator[str]:
    name = podman("volume", "create")
    yield f"--volume={name}:/data"
    podman("volume", "rm", name)


def healthy(name: str) -> bool:
    """Runs the image's own health check."""
    command = [*PODMAN, "healthcheck", "run", name]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


@contextmanager
def daemon(*options: str) -> Iterator[str]:
    with image.container("--network=none", *image.RESTRICTED, *options) as name:
        until(lambda: healthy(name), poll_s=1)
        yield name


def status(name: str) -> dict[str, Any]:
    return json.loads(podman("exec", name, "coeld", "status", "--json"))


def myself(name: str) -> dict[str, Any]:
    node = status(name)["node"]
    return next(member for member in node["members"] if member["node"] == node["me"])


def test_it_is_healthy_without_a_model_and_unhealthy_when_it_hangs() -> None:
    with daemon("--env=COELD_DEVICE_NAME=kitchen", "--env=COELD_PORT=tcp://10.43.0.9:80") as name:
        assert podman("exec", name, "id", "-u") == "1000"
        assert myself(name)["name"] == "kitchen"
        assert status(name)["engine"]["model"] is None
        rows = (line.split(maxsplit=1) for line in podman("top", name, "hpid", "pid").splitlines())
        agent = str(status(name)["agent"]["pid"])
        host_pid = next(int(host) for host, inside in rows if inside.strip() == agent)
        os.kill(host_pid, signal.SIGSTOP)
        try:
            assert not healthy(name)
        finally:
            os.kill(host_pid, signal.SIGCONT)


def test_memory_budget_and_threads_follow_the_limits() -> None:
    with daemon(f"--memory={LIMIT_BYTES}", "--cpus=1") as name:
        budget_bytes = status(name)["sensors"]["memory"]["budget_bytes"]
        assert LIMIT_BYTES / 3 < budget_bytes <= LIMIT_BYTES * 3 / 4
        assert podman("exec", name, "python", "-c", PRINT_THREADS) == "1"


def test_the_volume_keeps_model_identity_and_keys(volume: str, tiny_gguf: Path) -> None:
    with daemon(volume, f"--volume={tiny_gguf}:/tiny.gguf:ro") as name:
        podman("exec", name, "coeld", "model", "add", "/tiny.gguf")
        podman("exec", name, "coeld", "key", "add", "laptop")
        answer, node = podman("exec", name, "coeld", "ask", *QUESTION), myself(name)["node"]
    with daemon(volume) as name:
        assert podman("exec", name, "coeld", "ask", *QUESTION) == answer != ""
        assert podman("exec", name, "coeld", "key", "list") == "laptop"
        assert myself(name)["node"] == node


@pytest.mark.parametrize("options", [(), ("--entrypoint=" + json.dumps(["coeld", "up"]),)])
def test_it_stops_cleanly_with_tini_and_as_pid_1(options: tuple[str, ...]) -> None:
    with daemon(*options) as name:
        podman("stop", name)
        assert podman("inspect", "--format={{.State.ExitCode}}", name) == "0"
