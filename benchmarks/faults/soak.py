"""Five devices of an encrypted swarm live as in a household, only with far more bad luck.

In each round there are random faults, or a device leaves or is removed, and joins again. Meanwhile
each question must get the text of the undisturbed swarm, or a refusal that says why. When the swarm
has healed, every device must give the right answer (lab/daemons/chaos.py has all checks).

Processes that live all the time may have at most 2 % more memory and handles in the last quarter
than in the second (the least of each: what comes and goes with routes is no leak). No log may hold
a traceback. At the end each device must exit with 0, and leave no process behind.
The exit status is 1 if any of that is not so.
"""

import argparse
import json
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from random import Random

from benchmarks.faults.scratch import scratch, use_model
from lab.daemons import driver
from lab.daemons.chaos import Chaos, ChaosDevice, Held
from lab.daemons.disasters import schedule
from lab.daemons.household import HomeDevice, household, settle, unite
from lab.daemons.lab_swarm import transcribe
from lab.daemons.referee import PROMPTS, TOKENS
from lab.models import small_moe
from lab.network import missing
from lab.sizes import sized
from lab.waiting import until

DEVICES = 5
"""The last one is killed, and the one before it leaves, so the others' processes grow old."""
ROUND_S = sized(90.0, 45.0)
REST_S = 10.0
"""Sizes are taken after at least so long a rest."""
SAMPLES = 3
"""The least counts: the connection that has just read the status may still be open."""
MOVES = {1: "leave", 4: "remove", 7: "leave"}
"""These take the place of faults in the rounds whose seeds end with such a digit."""
WARMING_REMOVALS = 3
"""An engine grows by about 1 MB over the first removals of a member, and then levels off."""
FLAT = 1.02
LONG_RESTS = 3 / 8, 1.0
"""At these fractions of the run, one in each quarter that is compared, kept connections expire."""
SITECUSTOMIZE = """
import sys

if sys.version_info < (3, 12):  # 3.12 would never free these strings
    [sys.intern(str(number)) for number in range(45_000)]
"""


History = dict[tuple[str, int], list[Held]]
"""Has what each process held after each round, by its name and id."""


class SoakDevice(ChaosDevice):
    def command(self, *words: str | Path) -> list[str | Path]:
        """Start with CPython's table of interned strings at its final size.

        pathlib interns the parts of each path. That uses up the table's free entries after about
        40 minutes, and it then grows by 0.96 MB, once. That alone is 1.9 % of an agent.
        """
        command = super().command(*words)
        with (self.folder / "site" / "sitecustomize.py").open("a") as file:
            file.write(SITECUSTOMIZE)
        return command


def play_round(chaos: Chaos, seed: int, spared: int) -> None:
    rng, devices, move = Random(seed), chaos.devices, MOVES.get(seed % 10)
    disasters = schedule(rng, [device.name for device in devices], spared=spared)
    driver.print_now(f"{seed:4}  {move or '; '.join(map(str, disasters))}")
    known = len(chaos.referee.broken)
    with chaos.round():
        if move:
            go_and_come(devices, rng.choice(devices[:-2]), is_removed=move == "remove")
        else:
            chaos.play(disasters)
    for promise in chaos.referee.broken[known:]:
        driver.print_now(f"      {promise}")


def go_and_come(devices: Sequence[HomeDevice], inviter: HomeDevice, is_removed: bool) -> None:
    device = devices[-2]
    if is_removed:
        inviter.coeld("remove", device.name)
    device.coeld("leave")
    device.wait(lambda status: not status["network"]["encrypted"])
    settle([each for each in devices if each is not device])
    device.join(inviter)


def measure(devices: Sequence[ChaosDevice], history: History) -> None:
    samples = defaultdict(list)
    for device in [*devices] * SAMPLES:
        for process, held in device.held():
            samples[process].append(held)
    for process, some in samples.items():
        history.setdefault(process, []).append(least(some))


def least(some: Sequence[Held]) -> Held:
    return Held(*map(min, zip(*some, strict=True)))


def warm_up(device: HomeDevice) -> None:
    """Load what a device loads at its first answers. It must coordinate the second itself, because
    a request with an integer beyond 64 bits cannot be forwarded. Raises driver.Failed."""
    transcribe(device, PROMPTS[0], TOKENS)
    local = {"chat_template_kwargs": {"unused": 2**64}}
    *_, last = driver.stream(device.socket, PROMPTS[0], TOKENS, model=device.model, **local)
    if last["usage"]["x_coeld"]["coordinator"] != device.name:
        raise driver.Failed(f"{device.name} has not coordinated its first answer")


def is_flat(name: str, held: Sequence[Held]) -> bool:
    """Prints its row."""
    quarter = max(1, len(held) // 4)
    early, late = least(held[: 2 * quarter][-quarter:]), least(held[-quarter:])
    pairs = (early.memory_mb, late.memory_mb), (early.handles, late.handles)
    flat = all(after <= FLAT * before for before, after in pairs)
    cells = " | ".join(f"{before:.4g} to {after:.4g}" for before, after in pairs)
    print(f"| {name} | {cells} | {'flat' if flat else 'GROWS'} |")
    if not flat:
        print("MB after each round:", *(f"{each.memory_mb:.2f}" for each in held))
    return flat


def are_flat(history: History, rounds: int) -> bool:
    print("\n| process | memory, MB | handles | |\n|---|---|---|---|")
    flat = [is_flat(name, held) for (name, _), held in history.items() if len(held) == rounds]
    return bool(flat) and all(flat)


def stop(what: str, devices: Sequence[HomeDevice]) -> bool:
    """Sends them SIGTERM at once, prints the row, and returns whether they ended cleanly."""
    began_s = time.monotonic()
    for device in devices:
        device.terminate()
    until(lambda: not any(device.up for device in devices), f"stopping {what}", poll_s=0.01)
    took_s = time.monotonic() - began_s
    is_clean = all(
        each.process and each.process.poll() == 0 and not each.lab.pids(each.name)
        for each in devices
    )
    print(f"| {what} | {took_s:.2f} s | {'clean' if is_clean else 'NOT CLEAN'} |", flush=True)
    return is_clean


def shut_down(devices: Sequence[HomeDevice]) -> bool:
    """Whether all stops were clean. The time to hand over comes on top of a stop's 2 s."""
    first, *rest = devices
    print("\n| stopped | until the processes have ended | |\n|---|---|---|")
    is_clean = stop("one device, which hands its share over", [first])
    is_clean &= stop("all others at once", rest)
    first.start()
    first.wait(lambda status: status["engine"]["model"])
    return stop("a device that is alone", [first]) and is_clean


def run(folder: Path, arguments: argparse.Namespace) -> bool:
    """Raises driver.Failed."""
    use_model(model := arguments.model, folder)
    budgets_mb, history = [driver.budget_mb(DEVICES - 1, model)] * DEVICES, History()
    with household(folder, budgets_mb, model=model, kind=SoakDevice) as devices:
        for device in devices if arguments.cuts else ():
            device.set(swarm={"spans": False})
        devices[0].lab.prioritize()
        unite(devices)
        chaos = Chaos(devices)
        for device in devices:
            warm_up(device)
        for inviter in devices[:WARMING_REMOVALS]:
            with chaos.round():
                go_and_come(devices, inviter, is_removed=True)
        long_rests_s = [time.monotonic() + 60 * arguments.minutes * part for part in LONG_RESTS]
        rounds = 0
        while long_rests_s:
            round_s = time.monotonic()
            play_round(chaos, arguments.seed + rounds, 0 if arguments.kill_any else DEVICES - 1)
            if not arguments.kill_any:
                time.sleep(max(REST_S, round_s + ROUND_S - time.monotonic()))
            if time.monotonic() >= long_rests_s[0]:
                del long_rests_s[0]
                chaos.wait_disconnected()
            measure(devices, history)
            (folder / "held.json").write_text(json.dumps([*history.items()]))
            rounds += 1
        stopped = shut_down(devices)
    crashed = [log for log in folder.glob("*/log.txt") if "Traceback" in log.read_text()]
    for log in crashed:
        print(f"A TRACEBACK in {log}{log.read_text().partition('Traceback')[2][:3000]}")
    flat = arguments.kill_any or are_flat(history, rounds)
    answers = ", ".join(f"{count} {verdict}" for verdict, count in chaos.referee.counts.items())
    print(f"\n{rounds} rounds; answers: {answers}")
    return flat and stopped and not crashed and not chaos.referee.broken


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--seed", type=int, default=0, help="of the first round")
    parser.add_argument("--model", default=sized(small_moe.NAME, driver.MODEL))
    parser.add_argument("--cuts", action="store_true", help="with swarm.spans = false")
    parser.add_argument(
        "--kill-any", action="store_true", help="kill any device, never rest, and ignore trends"
    )
    parser.add_argument("--keep", type=Path, help="a folder for logs and sizes that stays")
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the lab is taken down
    try:
        with scratch(arguments.keep) as folder:
            return int(not run(folder, arguments))
    except driver.Failed as exc:
        print(exc, file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
