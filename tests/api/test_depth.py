"""How many files a chat request crosses, from the HTTP socket to the kernels and back."""

import sys

import pytest

from lab.daemons.agents import running, serving
from tests.fakes.agents import Device
from tests.harness.crossed import crossed, environment

pytestmark = pytest.mark.swarm

FILES_MAX = 51
"""This is the present count, so that a further file is a decision."""
DAEMON = (sys.executable, "-m", "coeld", "up", "--config")
REQUEST_PATH = (
    "agent/api/",
    "agent/engine_",
    "agent/model",
    "agent/request",
    "engine/",
    "errors.py",
)
"""In the agent, whose event loop also runs gossip, sensors and placement meanwhile."""


def test_a_chat_request_on_one_device_crosses_few_files(tiny_store, tmp_path, monkeypatch) -> None:
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    device = Device(tmp_path / "one", tiny_store.root, memory={"budget_mb": 100})
    body = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 8}

    def ask() -> None:
        assert device.request("POST", "/v1/chat/completions", body)[0] == 200

    def every_time(pid: int, *threads: str) -> set[str]:
        """Leaves out periodic work that happens to coincide with one request."""
        return set.intersection(*(set(crossed(tmp_path, pid, ask, threads)) for _ in range(4)))

    with running(device, command=DAEMON):
        device.wait(serving)
        ask()
        [engine] = device.children()
        in_agent = every_time(device.process.pid, "MainThread")
        in_engine = every_time(engine.pid, "MainThread", "scheduler")
    files = in_engine | {file for file in in_agent if file.startswith(REQUEST_PATH)}
    assert {"agent/api/openai/request.py", "engine/sampler.py"} <= files
    assert len(files) <= FILES_MAX, "\n".join(sorted(files))
