"""What it costs Granite's decode that one device slows down, once the swarm has followed.

    pair    two daemons on a core each, in real time, with other programs on the second core
    wifi    the same on the lab's Wi-Fi (root), where each answers alone
    four    a group of four in the lab (root), in which one core falls to a third of its speed

Groups are compared with the same swarm while that device is paused. Each speed is the median of
three answers. Nothing else may run on the host.
"""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from lab.daemons import driver
from lab.daemons.busy import PinnedDevice, pinned_pair
from lab.daemons.group import Chat
from lab.daemons.lab_swarm import LabDevice, drain, swarm_in_lab
from lab.network import Machine, missing

TOKENS = 32
LAB_SPEED = 0.3
"""Faster cores would not gain from a fourth rank."""


def decode(asked: driver.Device, what: str = "", answers: int = 3) -> float:
    chats = [Chat(asked, "Tell a story.", TOKENS).finish().details for _ in range(answers)]
    speed = median(each["decode_tokens_per_s"] for each in chats)
    if what:
        offers = [member["speed_percent"] for member in asked.wait()["node"]["members"]]
        driver.print_now(
            f"| {what} | {speed:.1f} | {len(chats[-1]['devices'])} | {min(offers)} % |"
        )
    return speed


def paused(devices: Sequence[driver.Device]) -> None:
    devices[-1].request("POST", "/pause", {})
    driver.drain(devices)
    decode(devices[0], "the last device is paused")


def follow(asked: driver.Device, is_slow: bool) -> None:
    """Keep the swarm at work until the offers have changed."""
    began_s = asked.now()
    while is_slow != any(m["speed_percent"] < 100 for m in asked.wait()["node"]["members"]):
        if asked.now() > began_s + asked.wait_s:
            raise driver.Failed("the offers have not followed")
        Chat(asked, "Tell a story.", 8).finish()
    print(f"followed after {asked.now() - began_s:.0f} s", file=sys.stderr)


def pair(folder: Path) -> None:
    with pinned_pair(folder) as devices:
        idle, busy = devices
        decode(idle, "both are idle", 10)
        plan = [driver.COELD, "plan", "--swarm", "--json", "--socket", idle.socket]
        predicted = json.loads(subprocess.check_output(plan))["tokens_per_s"]
        driver.print_now(f"| `coeld plan --swarm` | {predicted:.1f} | | |")
        for programs in 1, 2, 4:
            with busy.busy(programs):
                follow(idle, True)
                decode(idle, f"{programs} other programs, asking the idle device")
                decode(busy, f"{programs} other programs, asking the busy device")
            follow(idle, False)
            decode(idle, "they have ended")
        paused(devices)


class PinnedLabDevice(PinnedDevice, LabDevice):
    """Runs in a lab without dilation."""


def wifi(folder: Path) -> None:
    options = {"key": driver.new_key(), "kind": PinnedLabDevice}
    with swarm_in_lab(folder, [2500] * 2, "wifi", driver.GRANITE, **options) as (idle, busy):
        driver.drain([idle, busy])
        if len(idle.wait()["node"]["routes"]["answering_alone"]) != 2:
            raise driver.Failed("the devices do not answer alone")
        with busy.busy(2):
            follow(idle, True)
            decode(idle, "Wi-Fi, 2 other programs, asking the idle device")
            decode(busy, "Wi-Fi, 2 other programs, asking the busy device")


def four(folder: Path) -> None:
    options = {
        "machines": [Machine(LAB_SPEED)] * 4,
        "key": driver.new_key(),
        "swarm": {"spans": False},
    }
    with swarm_in_lab(folder, [1000] * 4, model=driver.GRANITE, **options) as devices:
        drain(devices)
        decode(devices[0], "four equal cores")
        devices[0].lab.clock.equip(3, Machine(LAB_SPEED / 3))
        follow(devices[0], True)
        decode(devices[0], "one core has a third of its speed")
        paused(devices)


def main() -> None:
    scenes = {"pair": pair, "wifi": wifi, "four": four}
    parser = argparse.ArgumentParser(
        prog="benchmarks/run busy",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--scenes", nargs="+", choices=scenes, default=[*scenes])
    arguments = parser.parse_args()
    if arguments.scenes != ["pair"] and (reason := missing()):
        parser.error(reason)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that daemons are stopped
    driver.install(driver.GRANITE)
    print("| | tok/s | devices | lowest offer |\n|---|---|---|---|")
    for name in arguments.scenes:
        with tempfile.TemporaryDirectory() as folder:
            scenes[name](Path(folder))


if __name__ == "__main__":
    main()
