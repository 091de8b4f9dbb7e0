"""The demo: an encrypted swarm on loopback takes a model through the four stages of CoEL.

Every device gets a memory budget that cannot hold the whole model; all but one can. With two
devices the survivor alone cannot hold it, so there the killed device is started again at once and
the answer waits for it.
"""

import argparse
import contextlib
import io
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from coeld.engine.model.verification import ROUNDING
from coeld.engine.serving.pruning.pruner import store_schedules
from coeld.store.store import Store
from coeld.swarm.deployment.triggers import GRACE_S
from coeld.ui import cli
from coeld.ui.render.answer_stats import stats_lines
from coeld.ui.render.columns import COLUMNS, wrapped
from coeld.ui.render.word_wrap import WordWrapper
from coeld.wire.ipc.backend import BackendStatus
from lab.daemons.driver import (
    ANSWER_TOKENS,
    COELD,
    ORGANISE_S_MAX,
    ROOT,
    Device,
    Failed,
    check_swarm,
    divided_swarm,
    drain,
    print_now,
    request,
    stop,
    stream,
    wait_settled,
)
from lab.models import small_moe
from scripts import demo_model

LETTER = Path(__file__).with_name("demo_letter.txt")
QUESTION = "When and why is it closed?"
LETTER_ANSWER_TOKENS = 32
KL_BUDGET = 0.03
KILL_AT_PIECE = 10
SILENT_S_MAX = 10


class Answer(NamedTuple):
    pieces: list[str]
    usage: dict[str, Any]


class Transcript(io.StringIO):
    """Passes the output on to the terminal, and keeps it."""

    def __init__(self) -> None:
        super().__init__()
        self._written_s = time.monotonic()

    @contextlib.contextmanager
    def reporting_waits(self) -> Iterator[None]:
        """Says on stderr that the demo still runs, whenever it has been silent after a line."""
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(1):
                silent_s = time.monotonic() - self._written_s
                if silent_s >= SILENT_S_MAX and self.getvalue()[-1:] in ("", "\n"):
                    print("\033[2mwaiting for the devices ...\033[0m", file=sys.stderr)
                    self._written_s = time.monotonic()

        watcher = threading.Thread(target=watch, name="demo.waits")
        watcher.start()
        try:
            yield
        finally:
            ended.set()
            watcher.join()

    def write(self, text: str) -> int:
        self._written_s = time.monotonic()
        print(text, end="", file=sys.__stdout__, flush=True)
        return super().write(text)

    def draw(self, path: Path) -> None:
        from rich.console import Console
        from rich.text import Text

        console = Console(record=True, width=COLUMNS, file=io.StringIO())
        console.print(Text.from_ansi(self.getvalue().strip()))
        console.save_svg(str(path), title="scripts/demo", unique_id="coeld-demo")


def say(text: str) -> None:
    print_now("\n".join(wrapped(text)))


def stage(title: str) -> None:
    print_now(f"\n\033[1;36m{title}\033[0m")


def show_command(command: str) -> None:
    print_now(f"\033[1m$ coeld {command}\033[0m")


def coeld(device: Device, command: str, grep: str = "") -> None:
    """Run a command at a device, and show the lines of its output that contain `grep`."""
    show_command(f"{command} | grep '{grep}'" if grep else command)
    with contextlib.redirect_stdout(io.StringIO()) as output:
        status = cli.main([*command.split(), "--socket", str(device.socket)])
    lines = [line for line in output.getvalue().splitlines() if grep in line]
    if status or not lines:
        raise Failed(f"`coeld {command}` has shown nothing")
    print_now("\n".join(lines))


def ask(
    device: Device,
    prompt: str | None,
    kl_budget: float = 0,
    interruption: tuple[int, Callable[[], str]] | None = None,
) -> Answer:
    """Show an answer as `coeld ask` does. An `interruption` is called after so many pieces of the
    text, and what it returns is shown among them."""
    options = " --stats" * (not interruption) + f" --kl-budget {kl_budget}" * bool(kl_budget)
    tokens = ANSWER_TOKENS if prompt else LETTER_ANSWER_TOKENS
    source = f'"{prompt}"' if prompt else f"--max-tokens {tokens} - < prompt.txt"
    show_command(f"ask{options} {source}")
    text = prompt or f"{QUESTION}\n\n{LETTER.read_text(encoding='utf-8')}"
    ours = {"kl_budget": kl_budget}
    pieces, usage, wrapper = list[str](), dict[str, Any](), WordWrapper(COLUMNS)
    for chunk in stream(device.socket, text, tokens, model=device.model, x_coeld=ours):
        usage = chunk.get("usage") or usage
        if piece := "".join(each["delta"].get("content") or "" for each in chunk["choices"]):
            pieces.append(piece)
            print(wrapper.feed(piece), end="", flush=True)
            if interruption and len(pieces) == interruption[0]:
                print(wrapper.flush(), end="", flush=True)
                note = wrapper.feed(f" <{interruption[1]()}>") + wrapper.flush()
                print(f"\033[31m{note}\033[0m", end="", flush=True)
    if not (pieces and usage):
        raise Failed("the answer is incomplete")
    print_now(wrapper.flush())
    for line in stats_lines(usage, detailed=not interruption):
        print_now("\n".join(f"\033[2m{part}\033[0m" for part in wrapped(line)))
    return Answer(pieces, usage)


def prepare(arguments: argparse.Namespace) -> list[Device]:
    folder, count = ROOT / ".demo", arguments.devices
    for earlier in folder.glob("device-*"):
        stop_kept(Device(0, earlier))
        shutil.rmtree(earlier)
    threads = max(1, (os.cpu_count() or 1) // count)
    if not arguments.offline:
        return divided_swarm(folder, count, threads, arguments.backend)
    say(demo_model.ABOUT)
    demo_model.install_offline_model(store := Store(folder / "offline-store"))
    os.environ["COELD_STORE"] = str(store.root)
    devices = divided_swarm(folder, count, threads, arguments.backend, small_moe.NAME)
    model = store.manifest(small_moe.NAME).hash
    for device in devices:
        store_schedules(device.state / "pruning", model, (demo_model.SCHEDULE,))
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
    shape = Store(Path(os.environ["COELD_STORE"])).manifest(devices[0].model).shape
    usage = undisturbed.usage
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
    sent_all_rows = 0 < wire["exact_token_rows"] == wire["token_rows"]  # only a group counts any
    if not arguments.prompt and (sent_all_rows or not wire["pruned_pairs"]):
        raise Failed("the prompt was not pruned")

    stage("4. Update: a device dies in mid-answer, and the model is divided anew")
    victim = lose_a_device(devices, arguments, exact)
    if arguments.keep:
        keep(devices, victim)


def lose_a_device(devices: list[Device], arguments: argparse.Namespace, exact: Answer) -> Device:
    """Repeat the exact request, kill the device with the largest share, and return that."""
    auction = request(devices[0].socket, "GET", "/auction")
    largest = auction["names"][max(auction["offers"], key=lambda offer: offer["share"])["node"]]
    victim = next(device for device in devices if device.name == largest)
    others = [device for device in devices if device is not victim]

    def pull_the_plug() -> str:
        victim.kill()
        if len(devices) == 2:  # one device alone cannot hold the model: the answer waits for it
            victim.start()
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
    if len(devices) == 2:
        say(f"{victim.name} was started again, since the other cannot hold the model alone.")
        wait_settled(devices, len(devices), time.monotonic())
    else:
        say(f"Standbys have taken over. The swarm gives {victim.name} {GRACE_S:.0f} s to return.")
        wait_for_round(others[0], without=victim)
        wait_settled(others, len(others), time.monotonic())
    coeld(others[0], "auction")
    return victim


def wait_for_round(device: Device, without: Device) -> None:
    """Wait until the device uses the winner of a round in which the other took no part."""
    deadline_s = time.monotonic() + GRACE_S + ORGANISE_S_MAX
    while time.monotonic() < deadline_s:
        auction = request(device.socket, "GET", "/auction")
        offers = {auction["names"][offer["node"]] for offer in auction["offers"]}
        if without.name not in offers and auction["round_in_use"] == auction["round"]["number"]:
            return
        time.sleep(1)
    raise Failed(f"the model was not divided anew: see {device.folder}/log.txt")


def stop_kept(device: Device) -> None:
    """Stop a device that an earlier --keep left running in this folder."""
    status = device.status()
    if status is not None:
        os.kill(status["agent"]["pid"], signal.SIGTERM)
        while device.status() is not None:
            time.sleep(0.05)


def keep(devices: list[Device], victim: Device) -> None:
    """Everything runs again and goes on running when the demo has ended."""
    if victim.process is not None and victim.process.poll() is not None:
        victim.start()
        wait_settled(devices, len(devices), time.monotonic())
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
        print_now("\nAll devices have stopped. All three answers were complete.")
        print_now("scripts/demo --keep leaves them running, so that you can ask and watch them.")
        return 0


if __name__ == "__main__":
    sys.exit(main())
