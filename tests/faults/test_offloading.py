"""Real daemons with less memory than their model, and what may happen to them."""

import os
import re
import subprocess
import sys
from contextlib import closing

import pytest

from coeld.engine.model.offload.offloader import SAMPLE_PASSES
from lab.daemons import driver
from lab.daemons.driver import COELD, UnixConnection
from lab.models.importing import linked
from lab.network import cgroups
from lab.waiting import until
from tests.conftest import REAL_MODEL
from tests.harness.answers import answer

pytestmark = [pytest.mark.model, pytest.mark.swarm, pytest.mark.usefixtures("real_store")]
THIRD_MB = 66
"""Three such devices hold the model, two do not."""


def offload(device: driver.Device) -> dict:
    return until(device.status)["engine"]["stats"]["offload"]


def test_bench_counts_only_the_weights_in_memory_as_resident() -> None:
    program = (
        "import functools; from coeld.engine.serving.bench import measure;"
        "from coeld.ui.cli import main;"
        "measure._open = functools.partial(measure._open, budget_bytes=100_000_000); main()"
    )
    words = f"bench {REAL_MODEL} --prompt-tokens 8 --gen-tokens 4 --repeats 1 --threads 1".split()
    said = subprocess.check_output([sys.executable, "-c", program, *words], text=True)
    assert "MB of experts in memory" in said
    assert 0 < float(re.search(r"including ([\d.]+) MB weights", said)[1]) <= 100


def test_one_device_answers_from_disk_and_says_what_that_costs(tmp_path) -> None:
    with driver.configured(tmp_path, [100]) as (device,):
        driver.start([device])
        assert "blue" in answer(device, tokens=24)[0]
        assert 0.1 < offload(device)["hit_rate"] < 0.9
        assert device.status()["engine"]["stats"]["weights_bytes"] <= 100e6
        command = [COELD, "status", "--verbose", "--socket", device.socket]
        said = subprocess.check_output(command, text=True)
        assert "ms of disk wait per token" in " ".join(said.split())
        with closing(UnixConnection(device.socket)) as connection:
            connection.request("GET", "/metrics")
            assert b"\ncoeld_offload_hit_ratio 0." in connection.getresponse().read()


@pytest.mark.slow
def test_a_plan_of_the_running_swarm_uses_the_measured_miss_rate(tmp_path, real_store) -> None:
    manifest = real_store.manifest(REAL_MODEL)
    with driver.configured(tmp_path, [100]) as (device,):
        driver.start([device])
        no_end = {"logit_bias": dict.fromkeys(manifest.eos_tokens, -100)}
        assert [*driver.stream(device.socket, "Tell me a story.", 2 * SAMPLE_PASSES - 1, **no_end)]
        exponent = until(lambda: device.status()["node"]["routes"]["miss_exponent"])
        words = COELD, "plan", "--swarm", "--socket", device.socket
        said = subprocess.run(words, capture_output=True, text=True, check=False).stdout
        assert f"x^{exponent:g}, as this swarm has measured" in " ".join(said.split())


@pytest.mark.slow
def test_two_of_three_devices_are_killed_and_the_text_is_the_same(tmp_path) -> None:
    with driver.configured(tmp_path, [THIRD_MB] * 3) as devices:
        driver.start(devices)
        asker, *victims = devices
        expected = answer(asker)[0]
        assert not offload(asker)["lots"]
        for victim in victims:
            assert answer(asker, 15, victim.kill)[0] == expected
        assert offload(asker)["lots"] == asker.status()["node"]["routes"]["total"]


@pytest.mark.slow
def test_a_damaged_expert_is_fetched_again_and_the_answer_goes_on(tmp_path, real_store):
    own = [linked(real_store, tmp_path / f"store{n}") for n in range(2)]
    with driver.configured(tmp_path, [45] * 2) as devices:
        for device, each in zip(devices, own, strict=True):
            device.set(device={"store_dir": each.root})
        driver.start(devices)
        asker = max(devices, key=lambda device: offload(device)["lots"])
        damaged = own[devices.index(asker)]
        expected, manifest = answer(asker, tokens=40)[0], real_store.manifest(REAL_MODEL)
        layer = asker.status()["node"]["owners"][asker.status()["node"]["me"]][0][0]
        for ref in (refs := manifest.experts[layer]):
            damaged.blob_path(ref).unlink()
            damaged.blob_path(ref).write_bytes(bytes(ref.bytes))
        assert answer(asker, tokens=40)[0] == expected
        until(lambda: any(map(damaged.read, refs)))  # the answer need not wait for the fetch
        assert asker.status()["weights"]["fetched_bytes"] > 0
        assert asker.status()["engine"]["restarts"] == 0


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="control groups need root")
def test_a_control_group_shrinks_below_the_model_and_grows_again(tmp_path, monkeypatch) -> None:
    group = cgroups.Group(cgroups.lab_name(), cgroups.places())
    enter = ["sh", "-c", 'echo 0 > "$0/cgroup.procs" && exec "$@"', group.memory, COELD]
    monkeypatch.setattr(driver.Device, "command", lambda _self, *words: [*enter, *words])
    device, (port,) = driver.Device(1, tmp_path, model=driver.GRANITE), driver.free_ports(1)
    device.configure(port, port, 0, threads=2)
    try:
        driver.start([device])
        expected = ask_granite(device)
        for limit_mb in range(1700, 1100, -50):
            shrink(group, device, limit_mb * 10**6)
        assert offload(device)["lots"]
        assert ask_granite(device) == expected
        group.limit(0)
        until(lambda: not offload(device)["lots"])
        assert ask_granite(device) == expected
        assert (group.oom_kills(), device.status()["engine"]["restarts"]) == (0, 0)
    finally:
        driver.stop([device])
        group.remove()


TAKE_MEMORY = """
import os, sys
from coeld.host.memfd import memfd_create
memory = memfd_create("taken")
for _ in range(int(sys.argv[1])):
    os.write(memory, bytes(10**6))
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="control groups need root")
def test_a_sudden_cut_of_memory_is_named_and_outlived(tmp_path) -> None:
    """The kernel may kill the engine before it has noticed."""
    group = cgroups.Group(cgroups.lab_name(), cgroups.places())
    group.limit(800 * 10**6)
    device, (port,) = driver.Device(1, tmp_path), driver.free_ports(1)
    device.configure(port, port, 0, threads=2)
    device.prefix = "sh", "-c", 'echo 0 > "$0/cgroup.procs" && exec "$@"', str(group.memory)
    try:
        driver.start([device])
        expected = answer(device, tokens=8)[0]
        taking = [*device.prefix, sys.executable, "-Sc", TAKE_MEMORY, "620"]
        with subprocess.Popen(taking, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
            assert other.stdout.readline()
            device.wait(lambda status: "only short prompts" in status["verdict"]["summary"])
        device.wait(lambda status: status["verdict"]["state"] == "ready")
        assert answer(device, tokens=8)[0] == expected
    finally:
        driver.stop([device])
        group.remove()


def shrink(group: cgroups.Group, device: driver.Device, limit_bytes: int) -> None:
    """Lower the limit, and wait until the engine has measured it. Low use alone does not show
    that: it also dips while experts move into the pool."""

    def kv_limit_bytes() -> int:
        return device.status()["engine"]["stats"]["kv_limit_bytes"]

    until(lambda: in_use_bytes(group) < limit_bytes - 60e6)  # or the kernel kills at once
    before = kv_limit_bytes()
    group.limit(limit_bytes)
    until(lambda: abs(kv_limit_bytes() - before) > 10e6)


def ask_granite(device: driver.Device) -> str:
    chunks = driver.stream(device.socket, "Name the largest planet.", model=device.model)
    choices = [choice for chunk in chunks for choice in chunk["choices"]]
    text = "".join(choice["delta"].get("content") or "" for choice in choices)
    assert text
    assert choices[-1]["finish_reason"] in ("stop", "length")
    return text


def in_use_bytes(group: cgroups.Group) -> int:
    stat = dict(map(str.split, (group.memory / "memory.stat").read_text().splitlines()))
    return int(stat.get("rss") or stat["anon"])
