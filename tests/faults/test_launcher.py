"""The launcher's node ids, settings, ports and steady host, as the product sees them."""

import json
import socket
from pathlib import Path

import pytest

from coeld.errors import ConfigError
from coeld.host.state_dir import next_identity
from coeld.host.tcp import open_listener
from coeld.settings.config import Config, load
from coeld.wire.ipc.kernels import Kernels
from lab.daemons import driver, steady_host
from lab.daemons.agents import Daemon, running


def test_a_node_id_follows_from_the_name_and_the_seed(tmp_path) -> None:
    def node(path: str, seed: int = 0) -> str:
        device = Daemon(tmp_path / path, tmp_path)
        device.id_seed = seed
        device.seed_identity()
        return next_identity(device.state, certified=True).node

    assert node("1/a") == node("2/a") not in (node("3/b"), node("4/a", seed=1))


def test_settings_are_merged_unset_and_checked(tmp_path) -> None:
    device = Daemon(tmp_path / "a", tmp_path, engine={"threads": 3, "requests_max": 9})
    device.set(engine={"requests_max": None})
    with pytest.raises(ConfigError, match="thread"):
        device.set(engine={"thread": 1})
    engine = load(device.config, {}).engine
    assert (engine.threads, engine.requests_max) == (3, Config().engine.requests_max)


def test_a_port_stays_reserved_after_its_server_has_ended() -> None:
    (port,) = driver.free_ports(1)
    open_listener("127.0.0.1", port).close()
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", port))


@pytest.mark.swarm
@pytest.mark.parametrize("is_steady", [True, pytest.param(False, marks=pytest.mark.measured)])
def test_only_a_marked_test_measures_the_host(tmp_path, tiny_store, is_steady: bool) -> None:
    committed = json.loads(Path(steady_host.SITE, "calibration.json").read_text())
    with running(device := Daemon(tmp_path / "a", tiny_store.root, engine={"threads": 1})):
        driver.drain([device])
        (me,) = device.wait(lambda s: s["node"]["members"][0]["cut_us"])["node"]["members"]
    offered = me["kernel_mb_per_s"], me["row_mb_per_s"], me["cpu_load_percent"]
    assert (offered == (*Kernels.from_json(committed).speeds(routed=False), 0)) == is_steady
