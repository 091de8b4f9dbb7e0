"""Every large writer leaves device.disk_free_mb free, and a full disk shows in the verdict."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from coeld.store.store import Store, free_bytes
from coeld.ui.cli import main
from lab.daemons.agents import Daemon, running, serving
from lab.daemons.driver import free_ports
from lab.models.importing import import_file
from lab.models.tiny_gguf import write_tiny_llama
from tests.fakes.agents import Device
from tests.fakes.fake_model import install


@pytest.fixture
def card(tmp_path: Path) -> Iterator[Path]:
    """A file system of 4 MB."""
    (mount := tmp_path / "card").mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=4000000,mode=700", "tmpfs", mount]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("needs root, to mount a small file system")
    yield mount
    subprocess.run(["umount", "--lazy", mount], check=True)


def test_the_disk_cache_keeps_the_reserve_and_keys_can_use_it(tmp_path: Path, card: Path) -> None:
    store = Store(tmp_path / "store")
    import_file(store, write_tiny_llama(tmp_path / "tiny.gguf", layers=3, context=2048), "tiny")
    device = Daemon(
        tmp_path / "pi",
        store.root,
        device={"state_dir": str(card), "disk_free_mb": 3},
        engine={"prefix_cache_disk_mb": 100, "threads": 1},
    )

    def pages() -> set[Path]:
        return {*card.glob("prefix-cache/*-*/*.*")}

    def ask(seed: int) -> None:
        prompt = Random(seed).choices(range(3, 200), k=1500)
        assert (
            device.request("POST", "/v1/completions", {"prompt": prompt, "max_tokens": 1})[0] == 200
        )

    with running(device):
        device.wait(serving)
        ask(0)
        device.wait(lambda _: bool(pages()))
        first = pages()
        for seed in range(1, 5):
            ask(seed)
        device.wait(lambda _: bool(first - pages()))  # new pages replace old ones
        assert free_bytes(card) >= 3_000_000
        assert device.status()["verdict"]["state"] == "ready"

        (card / "photos").write_bytes(bytes(2_000_000))
        verdict = device.wait(lambda now: now["verdict"]["state"] == "degraded")["verdict"]
        assert verdict["summary"] == "The card or disk of pi is full."
        assert str(card) in verdict["advice"]
        assert device.request("POST", "/keys", {"add": "phone"})[0] == 200
        ask(5)
        device.wait(lambda _: "no room beside device.disk_free_mb" in device.log)
        assert not pages()
        chat = {"messages": [{"role": "user", "content": "a"}], "max_tokens": 1}
        assert device.request("POST", "/v1/chat/completions", chat)[0] == 200
        device.stop()
        assert not [*card.glob("prefix-cache/*.conversations.*/*")]


def test_no_weights_are_fetched_into_the_reserve_and_all_members_say_so(tmp_path: Path) -> None:
    install(tmp_path / "store")
    (port,) = free_ports(1)
    one = Device(tmp_path / "one", tmp_path / "store", network={"mqtt_port": port})
    two = Device(
        tmp_path / "two",
        tmp_path / "empty",
        device={"disk_free_mb": 10**9},
        swarm={"neighbours": [f"127.0.0.1:{port}"]},
    )
    with running(one, two):
        one.wait(lambda now: now["verdict"]["summary"] == "The card or disk of two is full.")
        two.wait(lambda now: "device.disk_free_mb keeps" in str(now["weights"]["error"]))
        assert not Store(tmp_path / "empty").blob_names()


def test_neither_a_command_nor_the_daemon_imports_into_the_reserve(tmp_path: Path, capsys) -> None:
    source, store = write_tiny_llama(tmp_path / "tiny.gguf"), Store(tmp_path / "store")
    settings = {"device": {"disk_free_mb": 10**9}, "model": {"install": [str(source)]}}
    device = Device(tmp_path / "pi", store.root, **settings)
    for more in [], ["--store", str(store.root)]:
        assert main(["model", "add", str(source), "--config", str(device.config), *more]) == 1
        assert "device.disk_free_mb keeps" in capsys.readouterr().err
    with running(device):
        device.wait(lambda _: "device.disk_free_mb keeps" in device.log)
    assert not store.blob_names()
