"""Asks four daemons in small control groups for the longest request that they offer.

The model has the widths and experts of a real one, fewer layers, and random weights. Each daemon
measures its own memory, which is so small that it limits the context and that KV copies must
give way. The answer and its log-probabilities must be those of one device without a limit.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any

from msgspec.structs import replace

from benchmarks.large.offload import ENTER
from benchmarks.large.rehearsal import row
from coeld.planning.shape import parse_shape
from coeld.planning.toml_file import shipped
from lab.daemons import driver
from lab.daemons.driver import COELD
from lab.models.replicas import Replica
from lab.network import cgroups

MODEL, DEVICES, VOCAB, ANSWER_TOKENS = "long", 4, 8192, 8
ANSWER_S_MAX = 3600
SIZES = {"Qwen3-30B-A3B": (3, 1030), "Gemma-4-26B-A4B": (6, 1939)}
"""Layers, and the megabytes of each control group."""


class Device(driver.Device):
    group: cgroups.Group

    def command(self, *words: str | Path) -> list[str | Path]:
        return ["sh", "-c", ENTER, self.group.memory, COELD, *words]

    def post(self, route: str, **body: Any) -> Any:
        with closing(driver.UnixConnection(self.socket)) as connection:
            connection.timeout = ANSWER_S_MAX
            connection.request("POST", route, json.dumps({"model": MODEL, **body}))
            return json.loads(connection.getresponse().read())

    def complete(self, prompt: list[int]) -> Any:
        options = {"temperature": 0, "logprobs": 5, "ignore_eos": True}
        found = self.post("/v1/completions", prompt=prompt, max_tokens=ANSWER_TOKENS, **options)
        if "error" in found:
            raise driver.Failed(found["error"]["message"])
        return found

    @property
    def engine(self) -> Any:
        return driver.request(self.socket, "GET", "/status")["engine"]

    def contexts(self) -> set[int]:
        """Returns the context lengths in /v1/models, /api/show and /status."""
        (card,) = driver.request(self.socket, "GET", "/v1/models")["data"]
        shown = self.post("/api/show")["model_info"]["coeld.context_length"]
        return {card["context_window"], shown, self.engine["context_tokens"]}

    def planned_context(self) -> int:
        words = "plan", "--model", MODEL, "--swarm", "--socket", self.socket, "--json"
        printed = subprocess.run([COELD, *words], capture_output=True, check=False).stdout
        return int(json.loads(printed)["request_tokens"])


@contextmanager
def running(folder: Path, count: int, memory_mb: int) -> Iterator[list[Device]]:
    devices = [Device(n, folder / f"device-{n}", model=MODEL) for n in range(1, count + 1)]
    name, ports = cgroups.lab_name(), driver.free_ports(count)
    with ExitStack() as stack:
        for device, port in zip(devices, ports, strict=True):
            device.group = cgroups.Group(f"{name}.{device.name}", cgroups.places())
            stack.callback(device.group.remove)
            device.group.limit(memory_mb * 1_000_000)
            device.configure(port, ports[0], budget_mb=0, threads=1)
        stack.callback(driver.stop, devices)
        for device in devices:
            device.start()
        driver.wait_settled([*devices], count, devices[0].now())
        driver.wait_quiet(devices)
        yield devices


def install(folder: Path, name: str, layers: int) -> None:
    shape = parse_shape(shipped("shapes")[name], name)
    path = Replica(replace(shape, layers=layers, vocab=VOCAB)).write(folder / "f")
    subprocess.run([COELD, "model", "add", path.rename(folder / f"{MODEL}.gguf")], check=True)


def ask_swarm(devices: list[Device]) -> tuple[list[int], Any, list[bool]]:
    """The prompt, the answer, and which checks have passed."""
    asked, offered = devices[0], {n for device in devices for n in device.contexts()}
    offered.add(asked.planned_context())
    driver.print_now(driver.request(asked.socket, "GET", "/status")["node"]["routes"]["summary"])
    met = [row("tokens per request: all devices, and the plan", f"{offered}", len(offered) == 1)]
    prompt = Random(0).choices(range(256), k=max(offered) - ANSWER_TOKENS)
    first = asked.complete(prompt[:-100])
    answer = asked.complete(prompt)
    total, cached = answer["usage"]["total_tokens"], answer["usage"]["prompt_tokens_details"]
    computed = len(prompt) - cached["cached_tokens"]
    engines = [device.engine for device in devices]
    stats = (engine["stats"] for engine in engines)
    used = (f"{each['kv_bytes'] / 1e6:.0f} of {each['kv_limit_bytes'] / 1e6:.0f}" for each in stats)
    kills = sum(d.group.oom_kills() for d in devices) + sum(e["restarts"] for e in engines)
    after = {n for device in devices for n in device.contexts()}
    met += [
        row("tokens of two turns", f"{first['usage']['total_tokens']}, {total}", total in offered),
        row("prefilled in the second, of which 100 are new", f"{computed}", computed == 100),
        row("KV caches, MB", ", ".join(used)),
        row("out-of-memory kills and restarts", f"{kills}", not kills),
        row("tokens per request afterwards", f"{after}", after == offered),
    ]
    return prompt, answer, met


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run long_context", description=__doc__)
    parser.add_argument("model", choices=SIZES)
    parser.add_argument("--layers", type=int)
    parser.add_argument("--memory-mb", type=int, help="of each control group")
    arguments = parser.parse_args()
    layers, memory_mb = SIZES[arguments.model]
    with tempfile.TemporaryDirectory() as name:
        folder, os.environ["COELD_STORE"] = Path(name), f"{name}/store"
        install(folder, arguments.model, arguments.layers or layers)
        with running(folder / "four", DEVICES, arguments.memory_mb or memory_mb) as devices:
            prompt, answer, met = ask_swarm(devices)
        with running(folder / "one", 1, 0) as (alone,):
            same = alone.complete(prompt)["choices"] == answer["choices"]
    met.append(row("text and log-probabilities", "as on one large device", same))
    return int(not all(met))


if __name__ == "__main__":
    sys.exit(main())
