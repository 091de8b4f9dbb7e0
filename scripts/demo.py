"""The demo: an encrypted swarm on loopback runs Granite, loses a device, and gives the same text.

Every device gets a memory budget that cannot hold the whole model; all but one can. With two
devices the survivor alone cannot hold it, so there the killed device is started again at once and
the answer waits for it.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from coeld.store.store import Store
from coeld.wire.ipc.backend import BackendStatus
from lab.daemons.driver import (
    COELD,
    GRANITE,
    ROOT,
    Answer,
    Device,
    Failed,
    ask,
    budget_mb,
    check_swarm,
    granite_swarm,
    install,
    lots_served,
    print_now,
    stop,
    wait_quiet,
    wait_settled,
)

KILL_AT_PIECE = 25


def prepare(arguments: argparse.Namespace) -> list[Device]:
    install(GRANITE)
    folder, count = ROOT / ".demo", arguments.devices
    for earlier in folder.glob("device-*"):
        stop_kept(Device(0, earlier))
        shutil.rmtree(earlier)
    devices = granite_swarm(
        folder, count, max(1, (os.cpu_count() or 1) // count), arguments.backend
    )
    budget = budget_mb(count, GRANITE, arguments.backend)
    manifest = Store(Path(os.environ["COELD_STORE"])).manifest(GRANITE)
    print_now(
        f"\n{count} devices, each with a budget of {budget} MB; {GRANITE} has "
        f"{manifest.weights_bytes / 1e6:.0f} MB of weights."
    )
    return devices


def show(device: Device) -> None:
    subprocess.run([COELD, "status", "--socket", device.socket], check=True)


def check_onnxruntime(devices: list[Device], undisturbed: Answer, interrupted: Answer) -> None:
    """Raises Failed unless ONNX Runtime has computed every expert row of the undisturbed answer.
    After the kill, a standby that is still on disk may run on the native kernels."""
    for device in devices:
        backend = device.status()["engine"]["backend"]
        print_now(f"{device.name} computes with {BackendStatus(**backend).describe()}.")
    shape = Store(Path(os.environ["COELD_STORE"])).manifest(GRANITE).shape
    usage = undisturbed.usage
    prompt = usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]
    needed = shape.top_k * (
        (prompt - 1) * (shape.layers - 1) + usage["completion_tokens"] * shape.layers
    )
    first, second = (a.usage["x_coeld"]["onnxruntime_rows"] for a in (undisturbed, interrupted))
    print_now(f"ONNX Runtime computed {first:,} and {second:,} expert rows of the two answers.")
    if first < needed or not second:
        raise Failed(f"the native kernels computed experts: the first answer has {needed:,} rows")


def play(devices: list[Device], arguments: argparse.Namespace) -> None:
    started = time.monotonic()
    for device in devices:
        device.start()
    took_s = wait_settled(devices, len(devices), started)
    check_swarm(devices)
    print_now(f"They formed an encrypted swarm in {took_s:.1f} s, and now measure their links.")
    wait_quiet(devices)
    show(devices[0])
    undisturbed = ask(devices[0], arguments.prompt)

    victim = max(devices, key=lots_served)
    others = [device for device in devices if device is not victim]

    def pull_the_plug() -> None:
        victim.kill()
        print(f"\033[31m <kill -9 {victim.name}> \033[0m", end="", flush=True)
        if len(devices) == 2:  # one device alone cannot hold the model: the answer waits for it
            victim.start()

    middle = min(KILL_AT_PIECE, max(1, undisturbed.pieces // 2))
    answer = ask(others[0], arguments.prompt, middle, pull_the_plug)
    if arguments.backend == "onnxruntime":
        check_onnxruntime(others, undisturbed, answer)
    if answer.text == undisturbed.text:
        print_now("The text is the same as that of the undisturbed answer.")
    elif arguments.backend == "native":
        raise Failed("the text differs from that of the undisturbed answer")
    else:
        print_now("The texts differ: only the native back end promises the same bits.")
    alive = devices if len(devices) == 2 else others
    wait_settled(alive, len(alive), time.monotonic())
    print_now(f"\n{victim.name} was killed in mid-answer; every expert has an owner again.")
    show(others[0])
    if arguments.keep:
        keep(devices, victim)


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
        f"{COELD} status --socket {path}",
        f"curl --unix-socket {path} http://localhost/v1/models",
        f"tail -f {devices[0].folder.parent}/*/log.txt",
    ):
        print_now(f"  {command}")
    pids = " ".join(str(device.process.pid) for device in devices if device.process)
    print_now(f"Stop them with:\n  kill {pids}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/demo", description=__doc__)
    parser.add_argument("--devices", type=int, default=3, choices=range(2, 9), metavar="2-8")
    parser.add_argument("--prompt", default="Explain in two sentences why the sky is blue.")
    parser.add_argument("--backend", choices=("native", "onnxruntime"), default="native")
    parser.add_argument("--keep", action="store_true", help="leave it running")
    arguments = parser.parse_args()
    os.environ.setdefault("COELD_STORE", str(ROOT / ".demo" / "store"))
    devices: list[Device] = []
    try:
        devices = prepare(arguments)
        play(devices, arguments)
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
        print_now("\nAll devices have stopped. Both answers were complete.")
        return 0


if __name__ == "__main__":
    sys.exit(main())
