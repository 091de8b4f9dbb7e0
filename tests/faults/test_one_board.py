"""Gemma 4 E2B at its full size, from the download to a failover, in the memory of a small board."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.importing.sources.hub_reference import parse_reference
from coeld.planning.fit import catalogue_shape
from lab.daemons import driver, hub_server
from lab.models.replicas import Replica, word_tokenizer
from lab.network import cgroups

pytestmark = [
    pytest.mark.slow,
    pytest.mark.swarm,
    pytest.mark.skipif(os.geteuid() != 0, reason="control groups need root"),
]
NAME, MEMORY_BYTES, TOKENS, JOINING_S = "gemma-4-e2b", 3 * 10**9, 48, 900
QUESTION = "Explain in a few sentences why the sky is blue by day, but red in the evening."


@pytest.fixture
def published(tmp_path: Path, monkeypatch) -> Iterator[Path]:
    """Yields a replica of the catalogue's file, which a local hub serves."""
    entry, file = lookup(NAME), tmp_path / "hub" / "gemma-4-E2B_q4_0-it.gguf"
    reference, shape = parse_reference(entry.source), catalogue_shape(entry)
    file.parent.mkdir()
    Replica(shape).write(file, tokenizer=word_tokenizer(shape.vocab))
    hub_server.sha256(file)  # now, or the first request would time out
    monkeypatch.setattr(hub_server, "COMMIT", reference.revision)
    with hub_server.running_hub() as hub:
        hub.repositories[reference.repository] = file.parent
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        yield file
    shutil.rmtree(tmp_path)  # 10 GB


@pytest.fixture
def board() -> Iterator[cgroups.Group]:
    group = cgroups.Group(cgroups.lab_name(), cgroups.places())
    group.limit(MEMORY_BYTES)
    yield group
    group.remove()


def run(device: driver.Device, program: list, then: Callable[[], None] = lambda: None) -> bytes:
    """Returns the answer of `coeld run`. `then` is called after its first words."""
    options = "--config", device.config, "--seed", "1", "--max-tokens", str(TOKENS)
    words = [*device.prefix, *program, "run", NAME, QUESTION, *options]
    with device.spawn(words, cwd=driver.ROOT, stdout=subprocess.PIPE) as process:
        text = process.stdout.read(50)
        then()
        text += process.stdout.read()
    assert process.returncode == 0
    return text


@pytest.mark.full
def test_it_runs_in_3_gb_and_outlives_a_second_device(published, board, tmp_path) -> None:
    def kill_in_mid_answer() -> None:
        second.kill()
        assert not first.wait()["api"].get("completed")

    with driver.configured(tmp_path, [0, 2000], model=NAME, key=driver.new_key()) as devices:
        first, second = devices
        for device in devices:
            device.use_own_store()
        first.prefix = "sh", "-c", 'echo 0 > "$0/cgroup.procs" && exec "$@"', str(board.memory)
        alone = run(first, [sys.executable, "-m", "tests.harness.downloads", NAME, published])
        assert len({*alone.split()}) > TOKENS // 2
        driver.start([first])
        second.start()
        driver.drain(devices, JOINING_S)
        first.wait(lambda status: len(status["node"]["routes"]["group"]) == 2, JOINING_S)
        assert run(first, [driver.COELD], kill_in_mid_answer) == alone
        assert not first.wait()["engine"]["stats"]["offload"]["lots"]
    assert board.oom_kills() == 0
