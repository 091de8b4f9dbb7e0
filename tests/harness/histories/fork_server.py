"""Runs `coeld` commands in forks of one process, which saves each of them a second of imports.

It reads one JSON request per line and replies with the process id. The coeld on PYTHONPATH may be
an earlier release. Only the timers below differ from an installed one.
"""

import importlib
import json
import os
import signal
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import psutil

from coeld.agent.repair.self_repair import SelfRepair
from coeld.ui.cli import main

TIMERS = {
    "agent.repair.self_repair": {"SCRUB_GAP_S": 1.0, "SCRUB_S": 2.0, "LEFTOVER_S": 1.0},
    "agent.api.server.gate": {"WRONG_KEY_S": 0.0},
    "ui.commands.doctor": {"IN_TRANSFER_S": 1.0},
}
PRELOADED = "ui.commands.up", "ui.commands.model", "agent.joining.encrypted", "importing.importer"


def prepare() -> None:
    for name in (*PRELOADED, *TIMERS):
        module = importlib.import_module(f"coeld.{name}")
        assert TIMERS.get(name, {}).keys() <= vars(module).keys(), f"a timer of {name} is gone"
        vars(module).update(TIMERS.get(name, {}))
    scrub = SelfRepair._scrub

    async def scrub_and_report(self: SelfRepair) -> None:
        await scrub(self)
        print("scrubbed", flush=True)

    SelfRepair._scrub = scrub_and_report


def cut_power_on_request(countdown: Path) -> None:
    """While `countdown` exists, its size is how many more files the daemon may rename or delete."""

    def audit(event: str, _: object) -> None:
        if event in ("os.rename", "os.remove") and countdown.exists():
            if not (left := countdown.stat().st_size):
                os.killpg(0, signal.SIGKILL)
            os.truncate(countdown, left - 1)

    sys.addaudithook(audit)


def run(words: list[str], files: str, version: str) -> NoReturn:
    """The standard streams and the exit status are the files whose names begin with `files`."""
    os.setpgid(0, 0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, suffix in enumerate(("in", "out", "err")):
        os.dup2(os.open(f"{files}.{suffix}", os.O_RDWR | os.O_CREAT | os.O_APPEND), number)
    for name, module in sys.modules.items():
        if name.startswith("coeld") and "__version__" in vars(module):
            module.__version__ = version
    if words[0] == "up":
        cut_power_on_request(Path(f"{files}.countdown"))
    try:
        Path(f"{files}.status").write_text(str(main(words)))
    except BaseException:
        traceback.print_exc()
    sys.stdout.flush()
    os._exit(0)


def serve() -> None:
    """When the test ends in any way, standard input closes and all daemons are killed."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        for line in sys.stdin.buffer:
            print(os.fork() or run(**json.loads(line)), flush=True)
    finally:
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                child.kill()


if __name__ == "__main__":
    prepare()
    serve()
