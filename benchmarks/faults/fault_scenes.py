"""The faults of scripts/faults: each scene is a swarm of its own and the rows that it gives."""

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.api.serving import prose
from benchmarks.faults.fault_bench import (
    ANY,
    DISK_PASSES,
    LASTS_S,
    PROMPT,
    TOKENIZER_MB,
    Bench,
    Counts,
    Member,
    Role,
    Row,
    budget_mb,
    scale_of,
)
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.disasters import Disaster
from lab.daemons.lab_swarm import BROKER, start_mosquitto, swarm_in_lab
from lab.network import DISKS, Disk, Machine

LONG = "long prompt"
LAGGING = f"{LONG} still being copied"
GROUP = {"swarm": {"spans": False}}
PIPELINE = {"profile": "wifi"}
"""With neither of these, a group and a pipeline cost Granite about the same, and noise decides."""
SLOW_DISK = Disk(20, DISKS["sd"].latency_s)
DEVICE_FAULTS, LINK_FAULTS = ("kill", "freeze", "isolate"), ("cut", "deaf", "mute")
HEADROOM = 1.25
"""This is the dilation over the devices' total speed. The victim leaves more."""


@contextmanager
def swarm(
    folder: Path,
    model: str,
    budgets_mb: list[int],
    speed: float = 1.0,
    disk: Disk = DISKS["nvme"],
    **options: Any,
) -> Iterator[Bench]:
    """Start an encrypted swarm, which runs in real time except around its faults."""
    disk = Disk(disk.mb_per_s / scale_of(model).weights, disk.latency_s)
    options |= {"machines": [Machine(speed, disk)] * len(budgets_mb), "key": driver.new_key()}
    options |= {"dilation": HEADROOM * speed * len(budgets_mb)}
    options.setdefault("kind", Member)
    with (
        swarm_in_lab(folder, budgets_mb, model=model, **options) as devices,
        devices[0].lab.dilated(1),
    ):
        yield Bench(devices)


def two_copies(model: str) -> list[int]:
    """Budgets with which the first device needs one of two others that hold everything."""
    return [budget_mb(1 / 2, model), budget_mb(1.0, model), budget_mb(1.0, model)]


def long_prompt(model: str) -> str:
    return f"{prose(scale_of(model).long_tokens, model)}\n\n{PROMPT}"


def group(folder: Path, model: str) -> Iterator[Row]:
    """Four tensor-parallel ranks with room for a standby of everything."""
    with swarm(folder, model, [budget_mb(0.6, model)] * 4, **GROUP) as bench:
        yield bench.disaster(Role.RANK, "kill", disk_mb=TOKENIZER_MB)
        bench.use_prompt(long_prompt(model))
        for role in Role.RANK, Role.COORDINATOR:
            yield bench.disaster(role, "kill", LONG, disk_mb=TOKENIZER_MB)


def pipeline(folder: Path, model: str) -> Iterator[Row]:
    """Three devices on Wi-Fi, any two of which hold the model. A long prompt's copies take longer
    on this link than its prefill. Until they have arrived, only a part of it is saved."""
    with swarm(folder, model, [budget_mb(0.55, model)] * 3, **PIPELINE) as bench:
        yield bench.disaster(Role.STAGE, "kill")
        bench.use_prompt(long_prompt(model))
        yield bench.disaster(Role.STAGE, "kill", LAGGING, tokens=bench.scale.lagging_tokens)
        bench.chat(bench.entry, 1).finish()
        bench.wait_for_copies()
        yield bench.disaster(Role.STAGE, "kill", LONG)


def next_turn(folder: Path, model: str) -> Iterator[Row]:
    """A conversation's coordinator goes between two turns, and the client asks another device. That
    happens twice, so the second time needs the copies that were made after the first."""
    with swarm(folder, model, [budget_mb(0.75, model)] * 4, **GROUP) as bench:
        bench.use_prompt(long_prompt(model), 16)
        for remove in Member.kill, Member.stop:
            bench.rest()
            name = bench.chat(bench.entry, 1).finish().details["coordinator"]
            bench.entry = next(device for device in bench.present if device.name == name)
            bench.wait_for_copies()
            before = generation(bench)
            bench.begin_counting()
            remove(bench.entry)
            bench.entry = bench.present[0]
            with bench.lab.dilated(bench.lab.dilation):
                began_s, turn = bench.entry.now(), bench.chat(bench.entry).until(1)
            disk_mb, usage = bench.disk_mb(), turn.finish().usage
            lost = [device for device in bench.devices if not device.up]
            counts, findings = bench.count(turn, lost, {d.name for d in bench.present}, disk_mb)
            again = usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]
            counts, limits = (
                counts._replace(tokens=again),
                Counts(PAGE_TOKENS, 0, TOKENIZER_MB, 0),
            )
            fault, pause_s = f"{remove.__name__} between turns, {LONG}", turn.times_s[0] - began_s
            yield bench.checked(
                Row(Role.COORDINATOR, fault, pause_s, counts, limits, findings), turn
            )
            if remove is Member.kill:
                bench.wait(lambda old=before: generation(bench) > old, "the model is placed anew")


def replicas(folder: Path, model: str) -> Iterator[Row]:
    """The answer outlasts the deadline. A coordinator behind a cut link would otherwise finish it,
    and then delete its uncached pages everywhere."""
    with swarm(folder, model, two_copies(model), **GROUP) as bench:
        bench.use_prompt(PROMPT, 200)
        for kind in *DEVICE_FAULTS, *LINK_FAULTS, "kill agent", "kill engine":
            yield bench.disaster(Role.COORDINATOR, kind)


def standby(folder: Path, model: str) -> Iterator[Row]:
    """The answer must not notice the loss of a device that computes nothing for it."""
    with swarm(folder, model, two_copies(model), **PIPELINE) as bench:
        for kind in "kill", "freeze":
            yield bench.disaster(Role.STANDBY, kind, tokens=0, deadlines=0)


def loss(folder: Path, model: str, **layout: Any) -> Iterator[Row]:
    """The answer must go on during the loss. Any device may miss a deadline then."""
    with swarm(folder, model, two_copies(model), **layout) as bench:
        what = Disaster("loss", bench.entry.name, "", 0, LASTS_S)
        bench.use_prompt(PROMPT, 100)

        def begin() -> list[Member]:
            bench.havoc.begin(what)
            return []

        end, limits = (
            partial(bench.havoc.end, what),
            dict.fromkeys(("tokens", "deadlines", "blamed"), ANY),
        )
        yield bench.row(None, "30 % of all packets lost", begin, end, watched_pieces=3, **limits)


def disk(folder: Path, model: str) -> Iterator[Row]:
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3, **PIPELINE) as bench:
        for kind in *DEVICE_FAULTS, *LINK_FAULTS:
            yield bench.disaster(Role.STAGE, kind)


def slow_group(
    folder: Path, model: str, share: float, kinds: tuple[str, ...] = DEVICE_FAULTS, **options: Any
) -> Iterator[Row]:
    """Four ranks with 30 % of a core each. SLOW_DISK is to Granite what a microSD card is to a
    model four times its size, and earns a grace period."""
    with swarm(folder, model, [budget_mb(share, model)] * 4, 0.3, **GROUP, **options) as bench:
        for kind in kinds:
            yield bench.disaster(Role.RANK, kind)


def partition(folder: Path, model: str) -> Iterator[Row]:
    """The entry, which has room for everything, alone against two others that hold everything
    between them. Both sides are asked meanwhile. KV copies do not cover the loss of two.

    As a rank, the entry has loaded the whole model. If the auction has left it out, it has only its
    standby blocks, and may read the rest.
    """
    budgets_mb = [budget_mb(1.0, model), *[budget_mb(1 / 2, model)] * 2]
    with swarm(folder, model, budgets_mb, **GROUP) as bench:
        apart, there = Disaster("isolate", bench.entry.name, "", 0, LASTS_S), []
        node = bench.entry.wait()["node"]
        lacking_mb = 0 if node["me"] in node["routes"]["primary"] else bench.lacking_mb(bench.entry)

        def begin() -> list[Member]:
            bench.havoc.begin(apart)
            there.append(bench.chat(bench.devices[1]))
            return bench.devices[1:]

        def end() -> None:
            there[0].finish()
            bench.havoc.end(apart)

        row = bench.row(
            Role.ENTRY,
            "isolate",
            begin,
            end,
            tokens=ANY,
            deadlines=1,
            disk_mb=TOKENIZER_MB + DISK_PASSES * lacking_mb,
        )
        row.expect(there[0].text == bench.text, "another text on the side of two")
        yield row


def asked(folder: Path, model: str) -> Iterator[Row]:
    """The answer may end with an error here, and another device must then repeat it."""
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3, **GROUP) as bench:
        for kind in "kill", "kill engine", "restart all":
            yield bench.disaster(Role.ENTRY, kind)


def older_state(folder: Path, model: str) -> Iterator[Row]:
    """A device comes back with the state directory of three lives ago."""
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3, **GROUP) as bench:
        victim = bench.cast(Role.RANK)
        kept = victim.folder / "state.old"
        shutil.copytree(victim.state, kept, ignore=shutil.ignore_patterns("lock"))
        for _ in range(2):
            victim.kill()
            victim.start()
            bench.rest()

        def back() -> None:
            if bench.victim is not victim:
                raise driver.Failed("the restarts have changed the devices' roles")
            shutil.copytree(kept, victim.state, dirs_exist_ok=True)
            victim.start()

        yield bench.row(Role.RANK, "kill, back with an older state", bench.kill_victim, back)


def broker(folder: Path, model: str) -> Iterator[Row]:
    """All devices meet at a broker of the user's own, on a device of its own."""
    with swarm(folder, model, two_copies(model), mosquitto=True, **GROUP) as bench:

        def stop() -> list[Member]:
            for pid in bench.lab.pids(BROKER):
                os.kill(pid, signal.SIGKILL)
            return []

        start = partial(start_mosquitto, bench.lab, folder)
        yield bench.row(None, "kill the broker", stop, start, tokens=0)
        yield bench.row(
            Role.COORDINATOR,
            "kill, with the broker",
            lambda: stop() + bench.kill_victim(),
            lambda: (start(), bench.victim.start()),
        )


def during_load(folder: Path, model: str) -> Iterator[Row]:
    """Five devices, any three of which have room for everything: not all lots are served twice.
    The sole owner of some dies, and then the standby that loads them: the last device, which has
    least room. KV pages are lost with the standby, and the model is divided anew."""
    half_mb = budget_mb(1 / 2, model)  # whole layers are too coarse for a small model
    budgets_mb = [*[half_mb * 3 // 4] * 4, half_mb * 7 // 12]
    with swarm(folder, model, budgets_mb, **GROUP) as bench:
        bench.use_prompt(PROMPT, 120)
        dead: list[Member] = []

        def found() -> bool:
            others = (each for each in bench.present if each is not bench.entry)
            dead.extend([each for each in others if bench.disk_mb_of(each)][:1])
            return len(dead) > 1

        def begin() -> list[Member]:
            dead.extend(bench.kill_victim())
            bench.wait(found, "another than the entry loads", LASTS_S)
            dead[1].kill()
            return dead

        fault, limits = (
            "kill, then its standby too",
            {"tokens": ANY, "disk_mb": DISK_PASSES * sum(budgets_mb)},
        )
        yield bench.row(Role.RANK, fault, begin, lambda: [d.start() for d in dead], **limits)


def during_transfer(folder: Path, model: str) -> Iterator[Row]:
    """A device without weights joins and fetches them from three others; one of these dies."""
    rate = {"blob_mb_per_s": round(25 / scale_of(model).weights)}
    with swarm(folder, model, [budget_mb(2 / 3, model)] * 4, network=rate, **GROUP) as bench:
        new = bench.cast(Role.RANK)
        new.kill()
        store, first = new.use_own_store(), generation(bench)
        bench.wait(lambda: generation(bench) > first, "the layout is made without it")
        bench.rest()
        new.start()
        new.wait(lambda status: status["engine"]["model"] and status["weights"]["fetching"])

        def begin() -> list[Member]:
            bench.wait(lambda: weights(new)["fetching"], "the transfer goes on", LASTS_S)
            return bench.kill_victim()

        fault = "kill, while its weights are fetched"
        yield bench.row(Role.RANK, fault, begin, lambda: bench.victim.start(), disk_mb=ANY)
        bench.wait(lambda: weights(new)["missing_blobs"] == 0, "all weights are fetched", 120.0)
        there = Store(store)
        manifest = there.manifest(model)
        there.verify(manifest.blobs())
        size = sum(ref.bytes for ref in manifest.blobs()) + driver.encoder_bytes()
        bench.wait(lambda: fetched_bytes(new) >= size, "the embedding models are fetched")
        if fetched_bytes(new) != size:
            raise driver.Failed(f"{fetched_bytes(new)} bytes were fetched for {size}")


def generation(bench: Bench) -> int:
    return bench.entry.status()["node"]["routes"]["epoch"]


def weights(device: Member) -> dict[str, int | str]:
    status = device.status()
    return status["weights"] if status else {"fetched_bytes": 0, "fetching": ""}


def fetched_bytes(device: Member) -> int:
    return int(weights(device)["fetched_bytes"])


def moves(folder: Path, model: str) -> Iterator[Row]:
    """Nothing breaks: parts move while an answer streams. A join has no single pause within which
    to count disk traffic."""
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3, **GROUP) as bench:
        bench.use_prompt(PROMPT, 200)

        def leave() -> list[Member]:
            bench.victim.stop()
            return [bench.victim]

        row = bench.row(Role.RANK, "stop", leave)
        row.expect(bench.victim.process.returncode == 0, "the exit status is not 0")
        yield row
        mover, whole_mb = bench.victim, budget_mb(1.0, model)
        join = partial(
            bench.row, begin=lambda: [mover.start()], watched_pieces=bench.tokens, disk_mb=ANY
        )
        yield join(None, "a device joins")
        mover.stop()
        bench.settle()
        mover.set(memory={"budget_mb": whole_mb})
        yield join(None, "a device joins with room for everything")


SCENES = {
    "group": group,
    "pipeline": pipeline,
    "next-turn": next_turn,
    "moves": moves,
    "replicas": replicas,
    "standby": standby,
    "loss-wifi": partial(loss, **PIPELINE),
    "loss-group": partial(loss, **GROUP),
    "disk": disk,
    "step-replicas": partial(slow_group, share=0.6),
    "step-disk": partial(slow_group, share=0.37),
    "slow-disk": partial(slow_group, share=0.37, kinds=("isolate",), disk=SLOW_DISK),
    "partition": partition,
    "asked": asked,
    "older-state": older_state,
    "broker": broker,
    "load": during_load,
    "transfer": during_transfer,
}
