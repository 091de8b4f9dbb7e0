"""The pause when a group of three loses its coordinator, beside that for another rank.

The two victims take turns in one swarm. It runs in real time, with default settings and encryption.
"""

import argparse
import sys
import tempfile
from itertools import count
from pathlib import Path
from statistics import median

from coeld.store.store import Store, default_store
from lab.daemons import driver
from lab.daemons.group import Chat, GroupDevice, roles
from lab.daemons.lab_swarm import LabDevice, swarm_in_lab
from lab.network import missing

SCENES = "killed", "cut", "queue"
"""In the last, the victim is killed while four answers run and four more requests wait."""
FAULT_AT_PIECE = 20
TOKENS = 40
_numbers = count(100)


class Member(GroupDevice, LabDevice):
    """Has faults and counters, and a link that can be cut."""


def lose(devices: list[Member], scene: str, role: int) -> tuple[float, int]:
    """Return the longest pause of the running answers, and the tokens computed again."""
    members = roles(devices)
    victim, entry, lab = members[role], members[2], members[0].lab
    driver.drain(devices)

    def chats(number: int, tokens: int) -> list[Chat]:
        prompts = (f"Write story {next(_numbers)}, about the sea." for _ in range(number))
        return [Chat(entry, prompt, tokens, cache_prompt=False) for prompt in prompts]

    running = [chat.until(1) for chat in chats(4 if scene == "queue" else 1, TOKENS)]
    waiting = chats(4, 2) if scene == "queue" else []
    running[0].until(FAULT_AT_PIECE)
    for each in devices:
        each.take_lines("opened")
    if scene == "cut":
        lab.partition([victim.name], [each.name for each in devices if each is not victim])
    else:
        victim.kill()
    for chat in running + waiting:
        chat.finish()
    lab.heal()
    again = sum(int(n) for each in devices if each is not victim for n in each.take_lines("opened"))
    return max(chat.pause_s for chat in running), again


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run takeover", description=__doc__)
    parser.add_argument("--model", default=driver.GRANITE)
    parser.add_argument("--scenes", nargs="+", choices=SCENES, default=SCENES)
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    if reason := missing():
        sys.exit(reason)
    driver.install(options.model)
    budget_mb = round(0.85 * Store(default_store()).manifest(options.model).weights_bytes / 1e6)
    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(
            Path(folder), [budget_mb] * 3, "lan", options.model, key=driver.new_key(), kind=Member
        ) as devices,
    ):
        for scene in options.scenes:
            rounds = [
                [lose(devices, scene, role) for role in (0, 1)] for _ in range(options.repeats)
            ]
            medians_s = []
            for name, found in zip(("coordinator", "rank"), zip(*rounds, strict=True), strict=True):
                pauses_s, tokens = zip(*found, strict=True)
                medians_s.append(median(pauses_s))
                print(
                    f"{scene}, {name}: {medians_s[-1]:.2f} s ({min(pauses_s):.2f} to "
                    f"{max(pauses_s):.2f}), {median(tokens):g} tokens computed again"
                )
            driver.print_now(f"{scene}: ratio {medians_s[0] / medians_s[1]:.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
