"""The demo: an encrypted swarm on loopback takes a model through the four stages of CoEL.

The devices have unequal memory budgets, and none can hold the whole model. One is killed, and
returns with ONNX Runtime as its back end.
"""

import argparse
import contextlib
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from coeld.engine.model.ort.cpu import memory_factor
from coeld.engine.model.verification import ROUNDING
from coeld.engine.serving.pruning.pruner import store_schedules
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.swarm.deployment.triggers import GRACE_S
from coeld.wire.ipc.backend import BackendStatus
from lab.daemons.driver import (
    COELD,
    GRANITE,
    ORGANISE_S_MAX,
    ROOT,
    Device,
    Failed,
    check_swarm,
    drain,
    free_ports,
    new_key,
    print_now,
    request,
    stop,
    wait_settled,
)
from lab.models import small_moe
from lab.waiting import until
from scripts import demo_model
from scripts.demo_output import LETTER, QUESTION, Answer, Transcript, ask, coeld, say, stage

KL_BUDGET = 0.03
KILL_AT_PIECE = 10
LAST_QUESTION = "What is the capital of France?"
VICTIM = -2
"""This is the index of the device that is killed: it has the second largest budget."""


def budgets_mb(manifest: Manifest, count: int, backend: str) -> list[int]:
    """Return ascending budgets. Those of three devices hold 20, 30 and 65 % of the layers.

    Without the victim, half of its part is missing. The swarm therefore needs it again, even on a
    machine that has no spare core for it."""
    steps = range(2, count + 1)
    parts = [step / sum(steps) / 2 for step in steps]
    parts.append((1 + parts[-1]) / 2)
    demand = manifest.demand()
    factor = memory_factor(manifest) if backend == "onnxruntime" else 1
    sizes = (demand.trunk_bytes + part * demand.bytes_of(demand.all_lots) for part in parts)
    return [math.ceil(factor * size / 1e6) for size in sizes]


def installed(model: str) -> Manifest:
    return Store(Path(os.environ["COELD_STORE"])).manifest(model)


def prepare(arguments: argparse.Namespace) -> list[Device]:
    folder, count, model = ROOT / ".demo", arguments.devices, GRANITE
    for earlier in folder.glob("device-*"):
        stop_kept(Device(0, earlier))
        shutil.rmtree(earlier)
    if arguments.offline:
        say(demo_model.ABOUT)
        demo_model.install_offline_model(store := Store(folder / "offline-store"))
        os.environ["COELD_STORE"], model = str(store.root), small_moe.NAME
    manifest, key, ports = installed(model), new_key(), free_ports(count)
    threads, devices = max(1, (os.cpu_count() or 1) // count), []
    for number, budget_mb in enumerate(budgets_mb(manifest, count, arguments.backend), 1):
        device = Device(number, folder / f"device-{number}", model, key=key)
        device.backend = arguments.backend
        device.configure(ports[number - 1], ports[0], budget_mb, threads)
        device.set(swarm={"spans": False})
        if arguments.offline:
            store_schedules(device.state / "pruning", manifest.hash, (demo_model.SCHEDULE,))
        devices.append(device)
    return devices


def show_expert(device: Device) -> None:
    """Name an expert's file and its owner, and compare the kernels with ONNX Runtime on it."""
    store, node = Store(Path(os.environ["COELD_STORE"])), device.status()["node"]
    manifest, shares = store.manifest(device.model), node["routes"]["primary"]
    owner = next(each for each in node["members"] if each["node"] in shares)
    layer, lot, _ = shares[owner["node"]][0]
    expert = manifest.experts[layer][lot]
    path = store.blob_path(expert)
    say(
        f"Each expert, or slice of one, is an int8 ONNX file. {owner['name']} owns this one of "
        f"layer {layer}, in {os.path.relpath(path.parent)}:"
    )
    print_now(f"  {path.name}")
    error = demo_model.error_of_kernels(store, manifest.shape, expert)
    say(f"Plain ONNX Runtime ran it on random rows. coeld's kernels differ by {error:.4%}.")
    if not error <= ROUNDING:
        raise Failed("that is more than rounding to int8 explains")


def check_onnxruntime(devices: list[Device], undisturbed: Answer, interrupted: Answer) -> None:
    """Raises Failed unless ONNX Runtime has computed every expert row of the undisturbed answer.
    After the kill, a standby that is still on disk may run on the native kernels."""
    for device in devices:
        backend = device.status()["engine"]["backend"]
        say(f"{device.name} computes with {BackendStatus(**backend).describe()}.")
    shape, usage = installed(devices[0].model).shape, undisturbed.usage
    prompt = usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]
    needed = shape.top_k * (
        (prompt - 1) * (shape.layers - 1) + usage["completion_tokens"] * shape.layers
    )
    first, second = (a.usage["x_coeld"]["onnxruntime_rows"] for a in (undisturbed, interrupted))
    say(f"ONNX Runtime computed {first:,} and {second:,} expert rows of the two answers.")
    if first < needed or not second:
        raise Failed(f"the native kernels computed experts: the first answer has {needed:,} rows")


def play(devices: list[Device], arguments: argparse.Namespace) -> None:
    first, second = devices[:2]
    stage("1. Perception: the devices measure themselves, and gossip")
    budgets = ", ".join(f"{each.settings['memory']['budget_mb']:,}" for each in devices)
    say(
        f"The devices share this machine's processor, and may use {budgets} MB for weights. "
        "Pipelines are turned off (swarm.spans = false), so that the devices divide each layer's "
        "experts and exchange token batches."
    )
    started = time.monotonic()
    for device in devices:
        device.start()
    took_s = wait_settled(devices, len(devices), started)
    check_swarm(devices)
    say(f"{len(devices)} daemons formed an encrypted swarm in {took_s:.0f} s. {first.name} heard:")
    drain(devices)
    coeld(first, "gossip --once", grep=f"  {second.name}")

    stage("2. Deployment: they bid for the model")
    coeld(first, "auction")

    stage("3. Compression: experts have 8 bits, and a prompt can be pruned")
    show_expert(first)
    if not arguments.prompt:
        say(f'The prompt asks "{QUESTION}" about a letter from a library.')
    exact = ask(first, arguments.prompt)
    pruned = ask(first, arguments.prompt, KL_BUDGET)
    wire = pruned.usage["x_coeld"]["wire"]
    sent_all_rows = wire["token_rows"] == wire["exact_token_rows"]
    if not arguments.prompt and (sent_all_rows or not wire["pruned_pairs"]):
        raise Failed("the prompt was not pruned")

    stage("4. Update: a device dies in mid-answer, and the model is divided anew")
    lose_a_device(devices, arguments, exact)

    stage("5. Update again: the device returns, and computes with ONNX Runtime")
    bring_back(devices, arguments.prompt or LAST_QUESTION)
    if arguments.keep:
        keep(devices)


def lose_a_device(devices: list[Device], arguments: argparse.Namespace, exact: Answer) -> None:
    """Repeat the exact request, and kill the victim during its answer."""
    victim = devices[VICTIM]
    others = [device for device in devices if device is not victim]

    def pull_the_plug() -> str:
        victim.kill()
        return f"kill -9 {victim.name}"

    middle = min(KILL_AT_PIECE, max(1, len(exact.pieces) // 2))
    answer = ask(others[0], arguments.prompt, interruption=(middle, pull_the_plug))
    if arguments.backend == "onnxruntime":
        check_onnxruntime(others, exact, answer)
    if "".join(answer.pieces) == "".join(exact.pieces):
        say("The text is the same as that of the exact answer.")
    elif arguments.backend == "native":
        raise Failed("the text differs from that of the exact answer")
    else:
        say("The texts differ: only the native back end promises the same bits.")
    say(f"Standbys have taken over. The swarm gives {victim.name} {GRACE_S:.0f} s to return.")
    wait_for_round(others, lambda shares: victim.name not in shares)
    coeld(others[0], "auction")


def bring_back(devices: list[Device], prompt: str) -> None:
    """Restart the victim with another back end. Raises Failed unless it then computes experts."""
    victim, asked = devices[VICTIM], devices[-1]
    victim.set(engine={"backend": "onnxruntime"})
    say(f'{victim.name} starts again, with engine.backend = "onnxruntime".')
    victim.start()
    wait_for_round(devices, lambda shares: shares.get(victim.name, 0) > 0)
    coeld(asked, "auction")
    backend = BackendStatus(**victim.wait()["engine"]["backend"])
    say(
        f"{victim.name} computes with {backend.describe()}. Its experts take "
        f"{backend.memory_factor} times their stored size, so it offers less than its budget."
    )
    if not ask(asked, prompt).usage["x_coeld"]["onnxruntime_rows"]:
        raise Failed("ONNX Runtime has computed nothing")
    say("ONNX Runtime read the weights of the int8 files. A row is one token in an expert's slice.")


def wait_for_round(devices: list[Device], wanted: Callable[[dict[str, float]], bool]) -> None:
    """Wait until these devices use the winner of a round whose shares, by name, are as wanted."""

    def is_in_use() -> bool:
        auction = request(devices[-1].socket, "GET", "/auction")
        shares = {auction["names"][offer["node"]]: offer["share"] for offer in auction["offers"]}
        return wanted(shares) and auction["round_in_use"] == auction["round"]["number"]

    what = f"the model was not divided anew: see {devices[0].folder.parent}/*/log.txt"
    until(is_in_use, what, within_s=GRACE_S + ORGANISE_S_MAX, poll_s=0.25)
    wait_settled(devices)


def stop_kept(device: Device) -> None:
    """Stop a device that an earlier --keep left running in this folder."""
    status = device.status()
    if status is not None:
        os.kill(status["agent"]["pid"], signal.SIGTERM)
        while device.status() is not None:
            time.sleep(0.05)


def keep(devices: list[Device]) -> None:
    """Say how to use the devices, which go on running when the demo has ended."""
    path = devices[0].socket
    print_now("\nThe devices keep running. Try:")
    for command in (
        f'{COELD} ask --socket {path} "Why is the sky blue?"',
        *(f"{COELD} {name} --socket {path}" for name in ("status", "gossip", "auction")),
        f"curl --unix-socket {path} http://localhost/v1/models",
        f"tail -f {devices[0].folder.parent}/*/log.txt",
    ):
        print_now(f"  {command}")
    pids = " ".join(str(device.process.pid) for device in devices if device.process)
    print_now(f"Stop them with:\n  kill {pids}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/demo", description=__doc__, allow_abbrev=False)
    model = parser.add_mutually_exclusive_group()
    model.add_argument("--offline", action="store_true", help="make a small random model")
    model.add_argument("--granite", action="store_true", help="fail if Granite cannot be had")
    parser.add_argument("--devices", type=int, default=3, choices=range(2, 9), metavar="2-8")
    parser.add_argument("--prompt", help=f"ask this, and not about {LETTER.name}")
    parser.add_argument("--backend", choices=("native", "onnxruntime"), default="native")
    parser.add_argument("--keep", action="store_true", help="leave it running")
    parser.add_argument("--svg", type=Path, metavar="FILE", help="also draw the output")
    arguments = parser.parse_args()
    os.environ.setdefault("COELD_STORE", str(ROOT / ".demo" / "store"))
    devices: list[Device] = []
    try:
        with contextlib.redirect_stdout(Transcript()) as transcript, transcript.reporting_waits():
            devices = prepare(arguments)
            play(devices, arguments)
        if arguments.svg:
            transcript.draw(arguments.svg)
    except (Failed, subprocess.CalledProcessError) as exc:
        print_now(f"\n\033[31mThe demo failed: {exc}\033[0m")
        stop(devices)
        return 1
    except BaseException:
        stop(devices)
        raise
    else:
        if arguments.keep:
            return 0
        stop(devices)
        print_now("\nAll devices have stopped. All four answers were complete.")
        print_now("scripts/demo --keep leaves them running, so that you can ask and watch them.")
        return 0


if __name__ == "__main__":
    sys.exit(main())
