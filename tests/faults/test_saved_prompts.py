"""With the prefix cache on disk, prompts go with their key, their model and the membership."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import httpx
import pytest

from coeld.host.saved_prompts import FOLDER, tenant_in
from coeld.store.store import Store
from coeld.trust import swarm_key
from coeld.ui.cli import main
from lab.daemons.agents import Daemon, alive, running, serving
from lab.daemons.driver import free_ports, new_key
from lab.models.importing import import_file
from lab.models.tiny_gguf import write_tiny_llama
from lab.waiting import until

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
PROMPT = Random(0).choices(range(3, 200), k=4 * 64 + 9)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Daemon, Daemon]]:
    """Each has its own store and a port. The first has a key from before it joined."""
    mqtt, *ports = free_ports(3)
    source = write_tiny_llama(tmp_path / "tiny.gguf", layers=3, context=1024)
    a, b = devices = [Daemon(tmp_path / name, tmp_path / name / "store") for name in "ab"]
    for one, port in zip(devices, ports, strict=True):
        import_file(Store(one.folder / "store"), source, "tiny")
        one.set(api={"tcp_port": port}, network={"host": "localhost"}, memory={"budget_mb": 200})
        one.set(engine={"prefix_cache_disk_mb": 50, "threads": 1})
    with running(a):
        a.wait()
        a.local_key = a.request("POST", "/keys", {"add": "local"})[1]["key"]
    a.set(network={"mqtt_port": mqtt})
    b.set(swarm={"neighbours": [f"127.0.0.1:{mqtt}"]})
    key = new_key()
    for one in devices:
        one.state.mkdir(mode=0o700, exist_ok=True)
        swarm_key.write(one.state, key)
    with running(a, b):
        for one in devices:
            one.wait(lambda status: serving(status) and alive(status) == 2)
        yield a, b


def cached_tokens(device: Daemon, key: str | None = None) -> int:
    url = f"http://127.0.0.1:{device.settings['api']['tcp_port']}/v1/completions"
    body, headers = {"prompt": PROMPT, "max_tokens": 1}, {"x-api-key": key} if key else {}
    reply = httpx.post(url, json=body, headers=headers, timeout=120, trust_env=False)
    return reply.raise_for_status().json()["usage"]["prompt_tokens_details"]["cached_tokens"]


def tenants(device: Daemon) -> set[int | None]:
    return {tenant_in(path.name) for path in device.state.glob(f"{FOLDER}/*/*")}


def save_alone(device: Daemon, *keys: str | None) -> None:
    """Have this device compute and save a prompt for each key."""
    device.wait(lambda status: serving(status) and alive(status) == 1)
    assert [cached_tokens(device, key) for key in keys] == [0] * len(keys)
    until(lambda: len([*device.state.glob(f"{FOLDER}/*/*-*")]) == 4 * len(keys))


def command(device: Daemon, *words: str) -> None:
    assert main([*words, "--config", str(device.config)]) == 0


def test_a_member_that_was_away_deletes_the_prompts_of_a_removed_key(pair) -> None:
    a, b = pair
    alice, bob = (a.request("POST", "/keys", {"add": name})[1]["key"] for name in ("alice", "bob"))
    a.stop()
    save_alone(b, alice, bob, None)
    before = tenants(b)
    b.stop()
    a.start().wait()
    command(a, "key", "remove", "alice")
    new_alice = a.request("POST", "/keys", {"add": "alice"})[1]["key"]
    b.start()
    until(lambda: len(tenants(b)) == 2)
    assert 0 in tenants(b) < before
    a.stop()
    b.wait(lambda status: serving(status) and alive(status) == 1)
    assert [cached_tokens(b, key) for key in (new_alice, bob, None)] == [0, 256, 256]


def test_a_member_keeps_the_prompts_of_anothers_local_key_until_it_is_removed(pair) -> None:
    a, b = pair
    b.stop()
    save_alone(a, a.local_key)
    for page in a.state.glob(f"{FOLDER}/*/*"):  # as if it had been a rank
        (copy := b.state / page.relative_to(a.state)).parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(page.read_bytes())
    (unknown := copy.with_suffix(".5")).touch()
    b.start()
    until(lambda: not unknown.exists())
    assert tenants(b) == tenants(a) != set()
    b.wait(lambda status: alive(status) == 2)
    command(b, "key", "remove", "local")
    until(lambda: not tenants(a) | tenants(b))


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("words", [("leave",), ("model", "rm", "tiny")], ids=["leave", "rm"])
def test_a_command_has_deleted_the_prompts_when_it_returns(pair, words, is_running) -> None:
    a, b = pair
    a.stop()
    save_alone(b, None)
    if not is_running:
        b.stop()
    command(b, *words, *["--force"] * (words[0] == "model"))
    assert not tenants(b)
    b.stop()
    assert not tenants(b)


def test_a_member_that_was_away_deletes_the_prompts_of_a_removed_model(pair) -> None:
    a, b = pair
    a.stop()
    save_alone(b, None)
    b.stop()
    a.start().wait(serving)
    command(a, "model", "rm", "tiny", "--everywhere")
    b.start()
    until(lambda: not tenants(b))


def test_turning_the_cache_off_deletes_it_without_a_model(pair) -> None:
    a, b = pair
    a.stop()
    save_alone(b, None)
    b.stop()
    b.set(engine={"prefix_cache_disk_mb": None}, device={"store_dir": b.folder / "empty"})
    b.start()
    until(lambda: not (b.state / FOLDER).exists())
