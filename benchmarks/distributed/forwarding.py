"""What it gains that a request runs on the member that finishes it first.

Every device has room for the whole model. The scenes `idle` and `wifi` share four equal devices.
`lan` has two, of which one is four times slower. `embeddings` has three.

A speed is an answer's tokens over the time that
its client waits, on the devices' clock.
"""

import argparse
import json
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.distributed.conditions import print_layout, refusing_starved_runs
from benchmarks.distributed.swarm import ANSWER_S_MAX, TEXT, budget_mb
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store
from lab.daemons import driver
from lab.daemons.lab_swarm import LabDevice, drain, swarm_in_lab
from lab.network import Machine, missing

TOPICS = "the sea", "a mountain", "an old town", "a long winter"
DOCUMENT_CHARS = 1500
ENCODER, TEXTS, TEXT_CHARS = "all-minilm-l6-v2", 120, 800
IDLE_S = 20.0
PAUSE_S = 7.0
"""After this long, no connection of an earlier request is left, as between a person's turns."""


class Reply(NamedTuple):
    text: str
    took_s: float
    usage: dict

    @property
    def speed(self) -> float:
        return self.usage["completion_tokens"] / self.took_s

    @property
    def outside_ms(self) -> float:
        """Return the part of the wait in which no engine computed for it."""
        ours = self.usage["x_coeld"]
        return 1000 * (self.took_s - ours["prefill_s"] - ours["decode_s"])


def chat(model: Manifest, tokens: int, device: LabDevice, *texts: str) -> Reply:
    """`texts` are the user's and the assistant's by turns."""
    roles = ("user", "assistant") * len(texts)
    body = {
        "messages": [{"role": r, "content": t} for r, t in zip(roles, texts, strict=False)],
        "max_tokens": tokens,
        "temperature": 0,
        "logit_bias": dict.fromkeys(model.eos_tokens, -100),
    }
    began_s = device.now()
    with closing(driver.UnixConnection(device.socket)) as connection:
        connection.timeout = ANSWER_S_MAX * device.lab.dilation
        connection.request("POST", "/v1/chat/completions", json.dumps(body))
        answer = json.loads(connection.getresponse().read())
    if "usage" not in answer:
        log = (device.folder / "log.txt").read_text()[-2000:]
        raise driver.Failed(f"the answer failed: {answer}\n{log}")
    text = answer["choices"][0]["message"]["content"]
    return Reply(text, device.now() - began_s, answer["usage"])


@contextmanager
def swarm(
    model: Manifest, profile: str, speeds: Sequence[float], dilation: float
) -> Iterator[list[LabDevice]]:
    """Start devices, and let each answer once."""
    budgets, machines = [budget_mb(model, 1, 1) + 200] * len(speeds), [*map(Machine, speeds)]
    options = {"machines": machines, "key": driver.new_key(), "dilation": dilation}
    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(Path(folder), budgets, profile, model.name, **options) as devices,
    ):
        drain(devices)
        print_layout(devices[0])
        with devices[0].lab.fast_forward():
            for device in devices:
                chat(model, 2, device, "Hello.")
        with refusing_starved_runs(devices[0].lab):
            yield devices


def pause(device: LabDevice) -> None:
    with device.lab.dilated(1):  # idle devices need no dilation
        device.sleep(PAUSE_S)


def row(what: str, values: Sequence[float], digits: int = 2) -> None:
    spread = f" ({min(values):.{digits}f} to {max(values):.{digits}f})" if values[1:] else ""
    print(f"| {what} | {median(values):.{digits}f}{spread} |", flush=True)


def account(what: str, replies: Sequence[Reply]) -> None:
    for part in "prefill", "decode":
        row(f"{what}: ms of {part}", [1000 * r.usage["x_coeld"][f"{part}_s"] for r in replies], 0)
    row(f"{what}: ms beside computing", [each.outside_ms for each in replies], 0)


def undisturbed(model: Manifest, devices: list[LabDevice], repeats: int) -> None:
    lab = devices[0].lab

    def sent_bytes() -> int:
        return sum(link["bytes"] for link in lab.show().values())

    before = sent_bytes()
    with lab.dilated(1):
        devices[0].sleep(IDLE_S)
    row("idle traffic of all devices, bytes a second", [(sent_bytes() - before) / IDLE_S], 0)
    replies = [chat(model, 2, devices[0], f"Say {number}.") for number in range(3 * repeats)]
    row("a request that stays: ms beside computing", [each.outside_ms for each in replies], 1)


def four_chats(model: Manifest, devices: list[LabDevice], tokens: int, repeats: int) -> None:
    ask, ratios, alone, together = partial(chat, model, tokens, devices[0]), [], [], []
    for number in range(repeats):
        pause(devices[0])
        alone.append(ask(f"Write story {number} about a forest."))
        pause(devices[0])
        with ThreadPoolExecutor(len(TOPICS)) as pool:
            together += pool.map(ask, (f"Write story {number} about {each}." for each in TOPICS))
        ratios.append(min(each.speed for each in together[-len(TOPICS) :]) / alone[-1].speed)
    row("four chats at one address: the slowest over a lone chat", ratios)
    account("a lone chat", alone)
    account("one of four", together)


def next_turns(model: Manifest, devices: list[LabDevice]) -> None:
    texts, shares = [f"{TEXT.read_text()[:DOCUMENT_CHARS]}\nSum this up."], []
    with devices[0].lab.fast_forward():
        reply = chat(model, 8, devices[0], *texts)
        for device in (*devices[1:], devices[0]):
            texts += reply.text, "Go on."
            reply = chat(model, 8, device, *texts)
            cached_tokens = reply.usage["prompt_tokens_details"]["cached_tokens"]
            shares.append(100 * cached_tokens / reply.usage["prompt_tokens"])
    row("the next turn at each member: % cached", shares, 1)


def slow_entry(model: Manifest, devices: list[LabDevice], tokens: int, repeats: int) -> None:
    fast, slow = [], []
    for number in range(repeats):
        for device, replies, topic in zip(devices, (fast, slow), TOPICS, strict=False):
            pause(device)
            replies.append(chat(model, tokens, device, f"Write story {number} about {topic}."))
    ratios = [one.speed / other.speed for one, other in zip(slow, fast, strict=True)]
    row("asking the slow device over asking the fast one", ratios)
    account("asking the fast one", fast)
    account("asking the slow one", slow)


def embeddings(speed: float, repeats: int) -> None:
    """Send a collection to one of three devices, with the other two paused and not by turns."""
    driver.install(ENCODER)
    prose, machines = TEXT.read_text(), [Machine(speed)] * 3
    texts = [prose[at : at + TEXT_CHARS] for at in range(TEXTS)]

    def took_s(route: str, inputs: list[str]) -> float:
        for other in others:
            other.request("POST", route, {})
        asked.wait(
            lambda s: sum(m["sparing"] for m in s["node"]["members"]) == 2 * (route == "/pause")
        )
        drain(devices)
        began_s, bodies = asked.now(), ({"model": ENCODER, "input": each} for each in inputs)
        with ThreadPoolExecutor(len(inputs)) as pool:
            for code, answer in pool.map(partial(asked.request, "POST", "/api/embed"), bodies):
                if code != 200:
                    raise driver.Failed(f"an embedding failed: {answer}")
        return asked.now() - began_s

    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(Path(folder), [600] * 3, machines=machines, key=driver.new_key()) as devices,
    ):
        asked, *others = devices
        drain(devices)
        took_s("/resume", texts[:30])
        gains = [took_s("/pause", texts) / took_s("/resume", texts) for _ in range(repeats)]
        row(f"{TEXTS} requests for embeddings: three devices over one", gains)


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run forwarding", description=__doc__)
    scenes = ["idle", "wifi", "lan", "embeddings"]
    parser.add_argument("--scenes", nargs="+", choices=scenes, default=scenes)
    parser.add_argument("--model", default=driver.GRANITE)
    parser.add_argument("--speed", type=float, default=1.0, help="of a device, in host cores")
    parser.add_argument("--tokens", type=int, default=64, help="of an answer")
    parser.add_argument("--dilation", type=float, default=0, help="raise it on a busy host")
    parser.add_argument("--repeats", type=int, default=3)
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    model, speed = Store(default_store()).manifest(arguments.model), arguments.speed
    print("| | median (range) |\n|---|---|")
    if {"idle", "wifi"} & {*arguments.scenes}:
        with swarm(model, "wifi", [speed] * len(TOPICS), arguments.dilation) as devices:
            if "idle" in arguments.scenes:
                undisturbed(model, devices, arguments.repeats)
            if "wifi" in arguments.scenes:
                four_chats(model, devices, arguments.tokens, arguments.repeats)
                next_turns(model, devices)
    if "lan" in arguments.scenes:
        with swarm(model, "lan", [speed, speed / 4], arguments.dilation) as devices:
            slow_entry(model, devices, arguments.tokens, arguments.repeats)
    if "embeddings" in arguments.scenes:
        embeddings(speed, arguments.repeats)
    return 0


if __name__ == "__main__":
    sys.exit(main())
