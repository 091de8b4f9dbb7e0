"""Runs everything that CI does not, one step after the other.

A step that has passed is not repeated until the sources change, so the same command resumes after
an interruption. The exit status is 0 only if all chosen steps have passed.
"""

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
REPORT_S = 60
ARM = "gcc-aarch64-linux-gnu libc6-dev-arm64-cross"
CONTAINERS = "podman runc mmdebstrap iproute2"
VIRTUAL_PI = "mmdebstrap qemu-system-arm kmod cpio e2fsprogs openssh-client iproute2"
WITH_DAEMONS = "api", "broker", "clients", "promises", "faults", "netlab", "installed"


class Step(NamedTuple):
    command: str
    packages: str = ""
    """Debian's."""
    root: bool = False
    memory_gb: int = 0
    disk_gb: int = 0


class Result(NamedTuple):
    outcome: str = "not run"
    seconds: float = 0
    note: str = ""


SLOW = "scripts/test --all -m slow"
OTHERS = " ".join(f"--ignore=tests/{folder}" for folder in WITH_DAEMONS)
PARALLEL = f"env OPENBLAS_NUM_THREADS=1 {SLOW} -n auto --maxprocesses 4 --dist loadgroup"
STEPS = {
    "tests": Step(f"{PARALLEL} {OTHERS}", f"{ARM} qemu-user libsimde-dev"),
    "api": Step(f"{SLOW} tests/api tests/broker tests/promises tests/clients", "curl iproute2"),
    "swarms": Step(f"{SLOW} tests/faults"),
    "netlab": Step(f"{SLOW} tests/netlab", "iproute2 nftables", root=True),
    "installed": Step(f"{SLOW} tests/installed", f"{CONTAINERS} systemd-container pipx", root=True),
    "parity": Step("scripts/goldens --check"),
    "onnxruntime": Step("scripts/demo --backend onnxruntime"),
    "package": Step("scripts/package", ARM),
    "arm": Step("scripts/arm", f"{ARM} {VIRTUAL_PI}", root=True, disk_gb=6),
    "homes": Step("scripts/homes", CONTAINERS, root=True, disk_gb=10),
    "faults": Step("scripts/faults", "iproute2 mosquitto", root=True),
    "rehearsal": Step("scripts/rehearsal", root=True, memory_gb=22, disk_gb=49),
    "soak": Step("scripts/soak", root=True),
}


def results_folder() -> Path:
    """Return the folder for this commit with its uncommitted changes."""
    script = (
        "git rev-parse HEAD && git diff --binary HEAD && "
        "git ls-files -z --others --exclude-standard | xargs -0r sha256sum"
    )
    state = subprocess.run(script, shell=True, cwd=ROOT, capture_output=True)
    if state.returncode:
        sys.exit(f"A release is checked in a Git clone: {state.stderr.decode().strip()}")
    return ROOT / "build/release-check" / hashlib.sha256(state.stdout).hexdigest()[:12]


def obstacle(step: Step) -> str:
    if step.root and os.geteuid():
        return "needs root"
    if os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < step.memory_gb * 1e9:
        return f"needs {step.memory_gb} GB of memory"
    if shutil.disk_usage(ROOT).free < step.disk_gb * 1e9:
        return f"needs {step.disk_gb} GB of free disk"
    return ""


def run(step: Step, log: Path) -> Result:
    if reason := obstacle(step):
        return Result(note=reason)
    print(f"{step.command} > {log.relative_to(ROOT)}", flush=True)
    script = f"source scripts/_common; apt_install {step.packages}; exec {step.command}"
    began = time.monotonic()
    with log.open("wb") as file:
        process = subprocess.Popen(
            ["bash", "-c", script], cwd=ROOT, stdin=subprocess.DEVNULL, stdout=file, stderr=file
        )
    try:
        while process.returncode is None:
            try:
                process.wait(REPORT_S)
            except subprocess.TimeoutExpired:
                print(f"  {last_line(log)}", flush=True)
    finally:
        process.wait()  # Ctrl-C has reached it too, and it has daemons to stop
    seconds = time.monotonic() - began
    if process.returncode:
        return Result("failed", seconds, f"see {log.relative_to(ROOT)}")
    counts = ", ".join(re.findall(r"\d+ (?:passed|skipped)", last_line(log)))
    all_skipped = counts and "passed" not in counts
    return Result("not run" if all_skipped else "passed", seconds, counts)


def last_line(log: Path) -> str:
    return log.read_text(errors="replace").strip().rpartition("\n")[2]


def recorded(file: Path) -> Result:
    try:
        return Result(*json.loads(file.read_bytes()))
    except (FileNotFoundError, ValueError):
        return Result()


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/release-check", description=__doc__)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"only these: {', '.join(STEPS)}")
    parser.add_argument("--list", action="store_true", help="only show the table")
    parser.add_argument("--restart", action="store_true", help="repeat steps that have passed")
    args = parser.parse_args()
    if unknown := set(args.steps) - STEPS.keys():
        parser.error(f"there is no step {min(unknown)}: choose from {', '.join(STEPS)}")
    folder, chosen = results_folder(), args.steps or [*STEPS]
    folder.mkdir(parents=True, exist_ok=True)
    files = {name: folder / f"{name}.json" for name in STEPS}
    due = [name for name in chosen if args.restart or recorded(files[name]).outcome != "passed"]
    if not args.list:
        for name in due:
            files[name].unlink(missing_ok=True)
        try:
            for name in due:
                files[name].write_text(json.dumps(run(STEPS[name], folder / f"{name}.txt")))
        except KeyboardInterrupt:
            print("\nInterrupted: scripts/release-check resumes with this step.")
    print(f"\n{'step':<13}{'result':<8}minutes")
    for name, file in files.items():
        outcome, seconds, note = recorded(file)
        print(f"{name:<13}{outcome:<8}{seconds / 60:7.1f}  {note}".rstrip())
    return int(any(recorded(files[name]).outcome != "passed" for name in chosen))


if __name__ == "__main__":
    sys.exit(main())
