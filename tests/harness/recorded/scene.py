"""Sets up models, a hub and two daemons of one version of coeld, and runs every step on them."""

import sys
from functools import partial
from pathlib import Path

import pytest

from lab.daemons.agents import DAEMON, LONG_DEADLINES, ROOT, Daemon, running, serving
from lab.daemons.driver import free_ports
from lab.daemons.hub_server import running_hub
from lab.models import tiny_gguf
from lab.models.tiny_encoders import write_encoder, write_reranker
from lab.models.tiny_vision import IMAGES, write_seeing
from tests.harness.recorded import access, attachments, owner
from tests.harness.recorded.client import Outcome, RecordingClient, from_source, in_process
from tests.harness.recorded.programs import run_programs

FIM_TOKENS = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"]
LISTING_ROUTES = sys.executable, "-m", "tests.fakes.run_listing_routes"


def play(folder: Path, source: Path = ROOT) -> dict[str, Outcome]:
    """This checkout's daemon also lists its routes, in first/routes.txt."""
    _write_models(folder)
    runner = in_process if source == ROOT else partial(from_source, source)
    tcp_port, *mqtt_ports = free_ports(3)
    first, second = map(_daemon, (folder / "first", folder / "second"), mqtt_ports)
    first.set(api={"tcp_port": tcp_port})
    client, other = RecordingClient(first, runner), RecordingClient(second, runner)
    with running_hub() as hub, pytest.MonkeyPatch.context() as patch:
        hub.repositories["org/pulled"] = folder / "hub"
        patch.chdir(folder)
        patch.delenv("COELD_STORE", raising=False)
        for daemon in first, second:
            daemon.prefix = "env", "-C", str(source), f"HF_ENDPOINT={hub.url}", f"HF_HOME={folder}"
        owner.install(client)
        with running(first, command=LISTING_ROUTES if source == ROOT else DAEMON):
            first.wait(serving)
            run_programs(client, "tiny")
            access.use_keys(client)
            owner.use_models(client)
            attachments.call_tools(client)
            attachments.show_images(client)
            with running(second):
                second.wait()
                owner.manage_swarm(client, other)
            first.wait(serving)
            owner.manage_models(client)
    return client.outcomes | other.outcomes


def write_run_files(folder: Path, gguf: Path) -> None:
    """The commands of runs.json need a model's file, a text and a configuration with a mistake."""
    (folder / "tiny.gguf").symlink_to(gguf)
    (folder / "text.txt").write_text("the cat sat on the mat. " * 40)
    (folder / "agent.toml").write_text("[engine]\nthread = 1\n")


def run_name(promised: dict) -> str:
    """Name an entry of runs.json as a step."""
    return f"coeld {promised['run']} ({'refused' if promised['status'] else 'no daemon'})"


def _daemon(folder: Path, port: int) -> Daemon:
    daemon = Daemon(folder, folder / "store", **LONG_DEADLINES)
    daemon.set(memory={"budget_mb": 200}, engine={"threads": 1}, model={"name": "tiny"})
    daemon.set(network={"mqtt_port": port})
    return daemon


def _write_models(folder: Path) -> None:
    (folder / "hub").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny_gguf, "CONTROL_TOKENS", tiny_gguf.CONTROL_TOKENS + FIM_TOKENS)
        tiny_gguf.write_tiny_llama(folder / "hub/tiny.gguf", tied=False)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny_gguf, "vocabulary", lambda: attachments.CALLER_VOCABULARY)
        tiny_gguf.write_tiny_llama(folder / "caller.gguf", context=2048)
    write_seeing(folder / "seer", "idefics3")
    (folder / "door.png").write_bytes(IMAGES[0])
    (folder / "thinker.jinja").write_text(tiny_gguf.CHAT_TEMPLATE + "<think>")
    write_reranker(folder / "ranker")
    write_encoder(folder / "embedder")
