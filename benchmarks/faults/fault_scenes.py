"""The faults of scripts/faults: each scene is a swarm of its own and the rows that it gives."""

import os
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.api.serving import prose
from benchmarks.faults.fault_bench import (
    DISK_PASSES,
    LASTS_S,
    NOTICING_S,
    PROMPT,
    Bench,
    Row,
    budget_mb,
    same_chars,
)
from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.lab_swarm import (
    BROKER,
    LabDevice,
    Transcript,
    group_size,
    start_mosquitto,
    swarm_in_lab,
    transcribe,
)
from lab.network import DISKS, Disk, Machine

Ready = Callable[[Bench], None]
CONTEXT_TOKENS = 2000
GROUP_AIMS_S = 0.5, 1.5
"""For the pause after a kill in a group with standby: with a short context, and a long one."""
LOSSY_GROUP_AIM_S = 0.8 * LASTS_S
"""It is shorter than the fault, so a group that stands still until the loss ends misses it."""
GROUP_ONLY = "spans = false"
"""For Granite, a group and a pipeline cost about the same."""
SLOW_DISK = Disk(20, DISKS["sd"].latency_s)
PIPELINE_AIM_S = 1.1
NEXT_TURN_AIM_S = 1.5
"""For the first token of a cached conversation, after a device is gone."""


@contextmanager
def swarm(
    folder: Path,
    model: str,
    budgets_mb: list[int],
    speed: float = 1.0,
    disk: Disk = DISKS["nvme"],
    **options,
) -> Iterator[list[LabDevice]]:
    """Encrypted, dilated and fast-forwarded."""
    options |= {"machines": [Machine(speed, disk)] * len(budgets_mb), "key": driver.new_key()}
    with (
        swarm_in_lab(folder, budgets_mb, model=model, **options) as devices,
        devices[0].lab.fast_forward(),
    ):
        yield devices


def contexts() -> dict[str, str]:
    """Prompts, by what the table calls them."""
    long = f"{prose(CONTEXT_TOKENS)}\n\n{PROMPT}"
    return {"short context": PROMPT, f"{CONTEXT_TOKENS:,} tokens": long}


def group(folder: Path, model: str) -> Iterator[Row]:
    """Four tensor-parallel ranks with room for a standby of everything."""
    with swarm(folder, model, [budget_mb(0.6, model)] * 4, swarm=GROUP_ONLY) as devices:
        bench = Bench(devices, tokens=60)
        for (context, prompt), aim_s in zip(contexts().items(), GROUP_AIMS_S, strict=True):
            bench.use_prompt(prompt)
            bench.rest()
            if (ranks := group_size(bench.asker)) < 2:
                raise driver.Failed("the devices have formed no tensor-parallel group")
            fault = f"a rank of {ranks} killed, {context}"
            yield bench.disaster(fault, "standby", "kill", last_rank(bench).name, aim_s=aim_s)


def last_rank(bench: Bench) -> LabDevice:
    ranks = bench.asker.status()["node"]["routes"]["group"]
    return next(d for d in bench.devices[:0:-1] if d.status()["node"]["me"] in ranks)


def pipeline(folder: Path, model: str) -> Iterator[Row]:
    """Three devices on Wi-Fi, any two of which hold the model."""
    with swarm(folder, model, [budget_mb(0.55, model)] * 3, profile="wifi") as devices:
        bench = Bench(devices, tokens=60)
        for context, prompt in contexts().items():
            bench.use_prompt(prompt)
            bench.rest()
            victim = bench.owner()
            if group_size(bench.asker):
                raise driver.Failed("the devices have formed no pipeline")
            fault = f"a stage killed, {context}"
            yield bench.disaster(fault, "pipeline", "kill", victim.name, aim_s=PIPELINE_AIM_S)


def next_turn(folder: Path, model: str) -> Iterator[Row]:
    """The asked device goes between two turns, and the client asks another. That happens twice, so
    the second time needs the copies that were made after the first."""
    with swarm(folder, model, [budget_mb(0.75, model)] * 4, swarm=GROUP_ONLY) as devices:
        bench = Bench(devices, tokens=10)
        bench.rest()
        bench.use_prompt([*contexts().values()][-1])
        for how, remove in ("killed", LabDevice.kill), ("stopped", LabDevice.stop):
            bench.rest()
            before = generation(bench)
            remove(bench.asker)
            bench.asker = bench.present[0]
            with bench.lab.dilated(bench.lab.dilation):
                turn = transcribe(bench.asker, bench.prompt, bench.tokens)
            turn.at_s.insert(0, turn.began_s)  # the wait for the first token counts as a silence
            whole_s, same = bench.settle(), turn.text == bench.text
            texts = {transcribe(each, bench.prompt, bench.tokens).text for each in bench.present}
            fault = f"asked device {how}, {CONTEXT_TOKENS:,} cached tokens asked elsewhere"
            at, agree = same_chars(turn.text, bench.text), texts == {bench.text}
            row = Row(fault, "standby", turn, whole_s, same, at, agree, 0.0, NEXT_TURN_AIM_S)
            print(row, flush=True)
            yield row
            if how == "killed":
                bench.wait(lambda old=before: generation(bench) > old, "the model is placed anew")


def devices_fail(bench: Bench, left: str, ready: Ready = Bench.rest) -> Iterator[Row]:
    """Faults of devices that are not the asked one."""
    for fault, kind in (
        ("owner killed, back after 10 s", "kill"),
        ("owner frozen for 10 s", "freeze"),
        ("owner cut off from all for 10 s", "isolate"),
    ):
        ready(bench)
        yield bench.disaster(fault, left, kind, bench.owner().name)


def links_fail(bench: Bench, left: str) -> Iterator[Row]:
    """Faults of the link between the asked device and an owner."""
    me = bench.asker.name
    bench.rest()
    victim = bench.owner().name
    yield bench.disaster("link to the owner cut for 10 s", left, "cut", me, victim)
    bench.rest()
    victim = bench.owner().name
    yield bench.disaster("asked > owner: nothing passes, 10 s", left, "mute", me, victim)
    bench.rest()
    victim = bench.owner().name
    yield bench.disaster("owner > asked: nothing passes, 10 s", left, "mute", victim, me)


def two_copies(model: str) -> list[int]:
    """Budgets with which the asked device needs one of two others that hold everything."""
    return [budget_mb(1 / 2, model), budget_mb(1.0, model), budget_mb(1.0, model)]


def replicas(folder: Path, model: str) -> Iterator[Row]:
    with swarm(folder, model, two_copies(model)) as devices:
        yield from devices_fail(Bench(devices), "replica")


def replicas_links(folder: Path, model: str) -> Iterator[Row]:
    with swarm(folder, model, two_copies(model)) as devices:
        yield from links_fail(Bench(devices), "replica")


def replicas_parts(folder: Path, model: str) -> Iterator[Row]:
    """Half of a device dies."""
    with swarm(folder, model, two_copies(model)) as devices:
        bench = Bench(devices)
        for fault, kind in (
            ("owner's agent killed, back after 10 s", "kill agent"),
            ("owner's engine killed", "kill engine"),
        ):
            bench.rest()
            yield bench.disaster(fault, "replica", kind, bench.owner().name)


def loss(folder: Path, model: str) -> Iterator[Row]:
    """A group's token waits for lost packets in each of its 48 all-reduces, so its aim is longer
    than a pipeline's."""
    for profile, left, aim_s in ("wifi", "replica", None), ("lan", "group", LOSSY_GROUP_AIM_S):
        with swarm(folder / profile, model, two_copies(model), profile=profile) as devices:
            bench = Bench(devices, tokens=300)
            bench.rest()
            me, fault = bench.asker.name, f"30 % of all packets lost for 10 s, {profile}"
            yield bench.disaster(fault, left, "loss", me, me, aim_s)


def disk(folder: Path, model: str) -> Iterator[Row]:
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3) as devices:
        yield from devices_fail(Bench(devices), "disk")


def disk_links(folder: Path, model: str) -> Iterator[Row]:
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3) as devices:
        yield from links_fail(Bench(devices), "disk")


def slow_group(folder: Path, model: str, left: str, share: float) -> Iterator[Row]:
    def ready(bench: Bench) -> None:
        bench.rest()
        bench.wait(lambda: group_size(bench.asker) > 1, "they form a group", 120.0)

    with swarm(
        folder, model, [budget_mb(share, model)] * 4, speed=0.3, swarm=GROUP_ONLY
    ) as devices:
        yield from devices_fail(Bench(devices), left, ready)


def slow_disk(folder: Path, model: str) -> Iterator[Row]:
    """Four ranks whose standbys read from a disk that is as slow for Granite as a microSD card is
    for a model four times its size. A holder gets the longest grace period there."""
    budgets = [budget_mb(0.37, model)] * 4
    with swarm(folder, model, budgets, speed=0.3, disk=SLOW_DISK, swarm=GROUP_ONLY) as devices:
        bench = Bench(devices, tokens=40)
        bench.rest()
        members = bench.asker.status()["node"]["members"]
        aim_s = NOTICING_S + DISK_PASSES * max(member["takeover_s"] for member in members)
        fault = "rank cut off from all for 10 s"
        yield bench.disaster(fault, "disk", "isolate", last_rank(bench).name, aim_s=aim_s)


def partition(folder: Path, model: str) -> Iterator[Row]:
    """The asked device, which has room for everything, alone against two others that hold
    everything between them. Both sides are asked meanwhile."""
    with swarm(folder, model, [budget_mb(1.0, model), *[budget_mb(1 / 2, model)] * 2]) as devices:
        bench = Bench(devices)
        bench.rest()
        me, other = bench.asker.name, bench.devices[1]
        there: list[Transcript] = []

        def begin() -> None:
            bench.havoc.begin(apart)
            asking.start()

        def end() -> None:
            bench.havoc.end(apart)
            asking.join()

        apart = bench.lasting("isolate", me)
        asking = threading.Thread(
            target=lambda: there.append(transcribe(other, PROMPT, bench.tokens)), name="asking"
        )
        # One device replays what all three computed.
        host_aim_s = NOTICING_S + bench.page_s() * len(devices) / 2
        fault = "partition 2, 1 (the asked one), 10 s"
        row = bench.row(fault, "replica", begin, end, host_aim_s=host_aim_s)
        if there[0].text != bench.text or not there[0].reason:
            raise driver.Failed(f"the side of two answers {there[0].text!r} {there[0].error}")
        yield row


def asked(folder: Path, model: str) -> Iterator[Row]:
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3) as devices:
        bench = Bench(devices)
        for fault, kind in (
            ("asked device killed", "kill"),
            ("asked device's engine killed", "kill engine"),
            ("all killed, all back after 10 s", "restart all"),
        ):
            yield bench.disaster(fault, "decoder", kind, bench.asker.name)


def older_state(folder: Path, model: str) -> Iterator[Row]:
    """A device comes back with the state directory of three lives ago."""
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3) as devices:
        bench = Bench(devices)
        bench.rest()
        victim = bench.owner()
        kept = victim.folder / "state.old"
        shutil.copytree(victim.folder / "state", kept, ignore=shutil.ignore_patterns("lock"))
        for _ in range(2):
            victim.kill()
            victim.start()
            bench.settle()

        def back() -> None:
            shutil.copytree(kept, victim.folder / "state", dirs_exist_ok=True)
            victim.start()

        yield bench.row("owner killed, back with an older state", "disk", victim.kill, back)


def broker(folder: Path, model: str) -> Iterator[Row]:
    """All devices meet at a broker of the user's own, on a device of its own."""
    with swarm(folder, model, two_copies(model), mosquitto=True) as devices:
        bench = Bench(devices)
        bench.rest()
        lab = bench.asker.lab

        def stop() -> None:
            for pid in lab.pids(BROKER):
                os.kill(pid, signal.SIGKILL)

        def start() -> None:
            start_mosquitto(lab, folder)

        yield bench.row("external broker killed, back after 10 s", "replica", stop, start)
        bench.rest()
        victim = bench.owner()

        def both() -> None:
            stop()
            victim.kill()

        def both_back() -> None:
            start()
            victim.start()

        yield bench.row("external broker and an owner killed", "replica", both, both_back)


def during_load(folder: Path, model: str) -> Iterator[Row]:
    """Five devices, any three of which have room for everything: not all lots are served twice.
    The sole owner of some dies, and then whoever loads for it, which is not the asked one: that has
    least room."""
    with swarm(
        folder, model, [budget_mb(8 / 30, model), *[budget_mb(11 / 30, model)] * 4]
    ) as devices:
        bench = Bench(devices, tokens=120)
        bench.rest()
        first = bench.owner()
        dead = [first]

        def begin() -> None:
            first.kill()
            rest = [device for device in bench.devices[1:] if device is not first]

            def found() -> bool:
                dead.extend([device for device in rest if loads(device)][:1])
                return len(dead) > 1

            bench.wait(found, "another than the asked device loads", 10.0)
            dead[1].kill()

        def end() -> None:
            for device in dead:
                device.start()

        # Both deaths may fall into one pause. KV pages are lost with the standby, so three of five
        # devices replay the whole context, which takes twice as long as the prompt took.
        host_aim_s = 2 * NOTICING_S + (DISK_PASSES + 2) * bench.page_s()
        fault = "owner killed, and the one that loads for it"
        yield bench.row(fault, "disk", begin, end, host_aim_s=host_aim_s)


def loads(device: LabDevice) -> bool:
    """Does it load what it has claimed, by its own account?"""
    node = (device.status() or {"node": {"me": "", "members": []}})["node"]
    return any(m["claimed"] > m["serving"] for m in node["members"] if m["node"] == node["me"])


def during_transfer(folder: Path, model: str) -> Iterator[Row]:
    """A device without weights joins and fetches them from three others; one of these dies."""
    rate = "blob_mb_per_s = 25"
    with swarm(folder, model, [budget_mb(2 / 3, model)] * 4, network=rate) as devices:
        bench = Bench(devices, tokens=100)
        new = bench.devices[3]
        new.kill()
        store, first = new.use_own_store(), generation(bench)
        bench.wait(lambda: generation(bench) > first, "the layout is made without it")
        bench.rest()
        holder = bench.owner()
        new.start()
        bench.wait(lambda: fetched_bytes(new) > 1e6, "weights are fetched")

        def begin() -> None:
            if not weights(new)["fetching"]:
                raise driver.Failed("the transfer was over too soon")
            holder.kill()

        yield bench.row("holder killed while weights are fetched", "replica", begin, holder.start)
        bench.wait(lambda: weights(new)["missing_blobs"] == 0, "all weights are fetched", 120.0)
        there = Store(store)
        manifest = there.manifest(model)
        there.verify(manifest.blobs())
        size = sum(ref.bytes for ref in manifest.blobs()) + driver.encoder_bytes()
        bench.wait(lambda: fetched_bytes(new) >= size, "the embedding models are fetched")
        if fetched_bytes(new) != size:
            raise driver.Failed(f"{fetched_bytes(new)} bytes were fetched for {size}")


def generation(bench: Bench) -> int:
    return bench.asker.status()["node"]["routes"]["epoch"]


def weights(device: LabDevice) -> dict[str, int | str]:
    status = device.status()
    return status["weights"] if status else {"fetched_bytes": 0, "fetching": ""}


def fetched_bytes(device: LabDevice) -> int:
    return int(weights(device)["fetched_bytes"])


def moves(folder: Path, model: str) -> Iterator[Row]:
    """Nothing breaks: parts move while an answer streams."""
    with swarm(folder, model, [driver.budget_mb(3, model)] * 3) as devices:
        bench = Bench(devices)
        mover = bench.devices[2]
        toml = mover.folder / "agent.toml"

        def leave() -> None:
            mover.stop()

        def come() -> None:
            mover.start()

        def come_larger() -> None:
            small, large = driver.budget_mb(3, model), budget_mb(1.0, model)
            text = toml.read_text()
            toml.write_text(text.replace(f"budget_mb = {small}", f"budget_mb = {large}"))
            mover.start()

        yield bench.row("a device leaves", "moved", leave)
        yield bench.row("a device joins", "moved", come)
        mover.stop()
        bench.settle()
        yield bench.row("it comes back with room for everything", "moved", come_larger)


SCENES = {
    "group": group,
    "pipeline": pipeline,
    "next-turn": next_turn,
    "moves": moves,
    "replicas": replicas,
    "replicas-links": replicas_links,
    "replicas-parts": replicas_parts,
    "loss": loss,
    "disk": disk,
    "disk-links": disk_links,
    "step-replicas": partial(slow_group, left="replica", share=0.6),
    "step-disk": partial(slow_group, left="disk", share=0.37),
    "slow-disk": slow_disk,
    "partition": partition,
    "asked": asked,
    "older-state": older_state,
    "broker": broker,
    "load": during_load,
    "transfer": during_transfer,
}
