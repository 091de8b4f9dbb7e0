"""A real daemon keeps the prompts of its API keys apart."""

from collections.abc import Iterator

import httpx
import pytest

from coeld.sizing.context import PAGE_TOKENS
from lab.daemons.agents import Daemon, running, serving
from lab.daemons.driver import free_ports

pytestmark = pytest.mark.swarm


@pytest.fixture
def clients(tiny_store, tmp_path) -> Iterator[list[httpx.Client]]:
    """Returns two clients with keys, and one without."""
    (port,) = free_ports(1)
    device = Daemon(tmp_path / "one", tiny_store.root, api={"tcp_port": port})
    options = {"base_url": f"http://127.0.0.1:{port}", "timeout": 60, "trust_env": False}
    with running(device):
        device.wait(serving)
        first, second = (device.request("POST", "/keys", {"add": name})[1]["key"] for name in "ab")
        with (
            httpx.Client(headers={"authorization": f"Bearer {first}"}, **options) as one,
            httpx.Client(headers={"x-api-key": second}, **options) as other,
            httpx.Client(**options) as local,
        ):
            yield [one, other, local]


def test_each_key_finds_only_its_own_prompt_in_the_cache(clients) -> None:
    def cached(client: httpx.Client, prompt: list[int]) -> int:
        answer = client.post("/v1/completions", json={"prompt": prompt, "max_tokens": 1}).json()
        return answer["usage"]["prompt_tokens_details"]["cached_tokens"]

    prompt = [*range(5, PAGE_TOKENS + 15)]
    assert [cached(each, prompt) for each in clients] == [0, 0, 0]
    assert [cached(each, prompt) for each in clients] == [len(prompt) - 1] * 3
