"""What a switch with little memory costs the prefill of four tensor-parallel devices in the lab.

One encrypted swarm reads the same prompt behind each kind of switch by turns, and speeds are
medians of the ratios to the large queue. Kernels before Linux 6.15 refuse the engine's short
retransmission timeout; a route with their 200 ms overrides it here. The kernel's tail loss probes
are not dilated, so they come too early. The last row turns them off: a lost tail then waits for
the short timeout, which is dilated, and is at least as long as a real probe's.
"""

import argparse
import signal
import sys
from collections import Counter
from enum import Enum
from itertools import permutations
from operator import sub
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.distributed.conditions import unstarved
from benchmarks.distributed.scaling import PREFILL_HEADROOM
from benchmarks.distributed.swarm import (
    PI_SPEED,
    SPEED_HELP,
    TEXT,
    complete,
    request_for,
    resolve,
    swarm,
)
from coeld.store.store import Store, default_store
from lab.daemons.lab_swarm import LabDevice, group_size
from lab.network import Lab, Machine, missing
from lab.network.lab import SUBNET
from lab.network.namespaces import INTERFACE

DEVICES = 4
OLD_TIMEOUT_MS = 200
PROBES = Path("/proc/sys/net/ipv4/tcp_early_retrans")
TCP_COUNTERS = "TCPLossProbes", "TCPTimeouts"


class Timers(Enum):
    NEW = "new"
    OLD = "old"
    NO_PROBES = "new, without probes"


class Setting(NamedTuple):
    queue_bytes: int
    timers: Timers


class Prefill(NamedTuple):
    tokens_per_s: float
    counts: tuple[int, ...]
    """See `counts`."""


def counts(lab: Lab) -> list[int]:
    """Returns the runs of packets that found a queue full, and the devices' TCP_COUNTERS."""
    tcp = Counter[str]()
    for name in lab.addresses:
        with lab.inside(name):
            names, values = Path("/proc/thread-self/net/netstat").read_text().splitlines()[:2]
        tcp.update(dict(zip(names.split()[1:], map(int, values.split()[1:]), strict=True)))
    drops = sum(link["overflowed"] for link in lab.show().values())
    return [drops, *(tcp[name] for name in TCP_COUNTERS)]


def prefill(device: LabDevice, request: dict, setting: Setting) -> Prefill:
    lab = device.lab
    for a, b in permutations(lab.addresses, 2):
        lab.link(a, b, queue_bytes=setting.queue_bytes)
    old = setting.timers is Timers.OLD
    timeout = f"rto_min {OLD_TIMEOUT_MS * lab.dilation:.0f}ms" if old else ""
    for name in lab.addresses:
        lab.ip(name, f"route replace {SUBNET}0/24 dev {INTERFACE} {timeout}")
        with lab.inside(name):
            PROBES.write_text("0" if setting.timers is Timers.NO_PROBES else "3")
    before, usage = unstarved(lab, lambda: (counts(lab), complete(device, request)))
    speed = usage["prompt_tokens"] / usage["prefill_s"]
    return Prefill(speed, tuple(map(sub, counts(lab), before)))


def report(rounds: list[dict[Setting, Prefill]]) -> None:
    print("| a port's queue | TCP timers | tok/s | over the first | drops, probes, timeouts |")
    print("|---" * 5 + "|")
    first = next(iter(rounds[0]))
    for setting in rounds[0]:
        ratios = [each[setting].tokens_per_s / each[first].tokens_per_s for each in rounds]
        counted = zip(*(each[setting].counts for each in rounds), strict=True)
        cells = (
            f"{setting.queue_bytes // 1000} kB" if setting.queue_bytes else "100 ms",
            setting.timers.value,
            f"{median(each[setting].tokens_per_s for each in rounds):.1f}",
            f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
            ", ".join(f"{median(values):.0f}" for values in counted),
        )
        print(f"| {' | '.join(cells)} |")


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run switch_queue", description=__doc__)
    parser.add_argument("--model", default="qwen3-12-layers")
    parser.add_argument("--speed", type=float, default=PI_SPEED, help=SPEED_HELP)
    parser.add_argument("--queue-kb", type=int, default=128)
    parser.add_argument("--prompt", type=int, default=512, help="tokens")
    parser.add_argument("--repeats", type=int, default=3)
    arguments = parser.parse_args()
    if reason := missing("ip"):
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the lab is taken down
    store, small = Store(default_store()), 1000 * arguments.queue_kb
    manifest = store.manifest(resolve(store, arguments.model))
    request = request_for(store, manifest, TEXT.read_text(), arguments.prompt, 1)
    settings = Setting(0, Timers.NEW), *(Setting(small, timers) for timers in Timers)
    machines = [Machine(arguments.speed)] * DEVICES
    dilation = max(1, PREFILL_HEADROOM * DEVICES * arguments.speed)
    with swarm(manifest, request, machines, mode="tensor", dilation=dilation, engine={}) as device:
        if (ranks := group_size(device)) != DEVICES:
            print(f"The swarm chose {ranks} ranks instead of {DEVICES}.", file=sys.stderr)
            return 1
        rounds = range(arguments.repeats)
        report([{each: prefill(device, request, each) for each in settings} for _ in rounds])
    return 0


if __name__ == "__main__":
    sys.exit(main())
