"""What a layout gains that follows the workload: long prompts, and then short chats again.

Four devices on `wifi` can each hold Granite, and begin by answering alone. They get long prompts
until the layout has followed. Then they and a single device answer one with 8,000 new tokens. The
same happens with short chats, which are compared by turns. Times are the lab's virtual ones.

Two shortcuts save hours. The workload's periods and the wait before a move take seconds
instead of five minutes; tests/sim/test_workload.py checks the real times. And the requests that the
layout follows have the same ratio of prompt to answer, but are shorter by --shorten.
"""

import argparse
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.distributed.conditions import unstarved
from benchmarks.distributed.swarm import TEXT, complete, measure, request_for
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.lab_swarm import LabDevice, drain, swarm_in_lab
from lab.network import Machine, missing

DEVICES = 4
LONG, CHAT = (8000, 50), (32, 64)
"""These are the tokens of a prompt and of its answer."""
LONG_GAIN_MIN, CHAT_GAIN_MIN = 2.0, 0.97
REQUESTS_MAX = 60
HURRIED = """
import sys
from coeld.swarm.deployment import drift
from coeld.swarm.perception import workload
from coeld.ui.cli import main
workload.PERIOD_S = drift.DRIFT_S = drift.SEARCH_INTERVAL_S = 4.0
sys.exit(main(sys.argv[1:]))
"""


class HurriedDevice(LabDevice):
    def command(self, *words: str | Path) -> list[str | Path]:
        return [sys.executable, "-c", HURRIED, *words]


@contextmanager
def started(manifest: Manifest, count: int, dilation: float) -> Iterator[list[LabDevice]]:
    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(
            Path(folder),
            [round(1.3 * manifest.weights_bytes / 1e6)] * count,
            "wifi",
            manifest.name,
            machines=[Machine()] * count,
            dilation=dilation,
            key=driver.new_key(),
            kind=HurriedDevice,
            engine={"context_tokens": 2 * sum(LONG)},
        ) as devices,
    ):
        drain(devices)
        yield devices


def routes(device: LabDevice) -> dict:
    return device.status()["node"]["routes"]


def follow(devices: list[LabDevice], request: dict) -> None:
    """Repeat a request until the layout has changed."""
    asked, epoch = devices[0], routes(devices[0])["epoch"]
    with asked.lab.fast_forward():
        for count in range(1, REQUESTS_MAX + 1):
            complete(asked, request)
            if routes(asked)["epoch"] != epoch:
                drain(devices)
                complete(asked, request | {"prompt": request["prompt"][:8], "max_tokens": 4})
                found = routes(asked)
                print(f"after {count} requests, for {found['tuned_for']}: {found['summary']}")
                return
    raise driver.Failed(f"the layout has not followed: {routes(asked)}")


def took_s(device: LabDevice, request: dict) -> float:
    began_s, _usage = unstarved(device.lab, lambda: (device.now(), complete(device, request)))
    return device.now() - began_s


def long_gain(asked: LabDevice, alone: LabDevice, request: dict) -> float:
    one_s, swarm_s = took_s(alone, request), took_s(asked, request)
    print(f"long prompt: {one_s:.1f} s on one device, {swarm_s:.1f} s, × {one_s / swarm_s:.2f}")
    return one_s / swarm_s


def chat_gain(asked: LabDevice, alone: LabDevice, request: dict, pairs: int) -> float:
    """A device that answers alone needs no more dilation than the single one. More would cost it
    speed, because it would wake with colder caches."""
    dilation = asked.lab.dilation if routes(asked)["stages"][1:] else alone.lab.dilation
    with asked.lab.dilated(dilation):
        speeds = [[measure(each, request).decode for each in (alone, asked)] for _ in range(pairs)]
    gains = [swarm / one for one, swarm in speeds]
    one, swarm = map(median, zip(*speeds, strict=True))
    print(
        f"short chats: {one:.1f} tok/s on one device, {swarm:.1f} tok/s, × {median(gains):.2f} "
        f"({min(gains):.2f} to {max(gains):.2f})"
    )
    return median(gains)


def compare(
    devices: list[LabDevice],
    alone: LabDevice,
    ask: Callable[..., dict],
    options: argparse.Namespace,
) -> bool:
    """Print the results, and return whether they reach their aims."""
    asked = devices[0]
    print(f"at first: {routes(asked)['summary']}")
    complete(alone, ask(8, 4))
    follow(devices, ask(*(tokens // options.shorten for tokens in LONG)))
    is_fast = options.chats_only or long_gain(asked, alone, ask(*LONG)) >= LONG_GAIN_MIN
    follow(devices, ask(*CHAT))
    return chat_gain(asked, alone, ask(*CHAT), options.pairs) >= CHAT_GAIN_MIN and is_fast


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run following",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--shorten", type=int, default=4, help="default: %(default)s")
    parser.add_argument("--pairs", type=int, default=11, help="of short chats")
    parser.add_argument("--chats-only", action="store_true", help="do not time the long prompt")
    parser.add_argument("--dilation", type=float, default=0, metavar="K", help="of the swarm")
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    driver.install(driver.GRANITE)
    store = Store(Path(os.environ["COELD_STORE"]))
    manifest = store.manifest(driver.GRANITE)
    ask = partial(request_for, store, manifest, TEXT.read_text())
    with (
        started(manifest, 1, 0) as (alone,),
        started(manifest, DEVICES, arguments.dilation) as swarm,
    ):
        return 0 if compare(swarm, alone, ask, arguments) else 1


if __name__ == "__main__":
    sys.exit(main())
