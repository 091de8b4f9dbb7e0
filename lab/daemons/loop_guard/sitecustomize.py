"""Appends to the file $LOOP_GUARD the disk I/O of any thread whose event loop is running.

Python runs this at its start. It then runs the `sitecustomize` that it hides, if there is one.
"""

import functools
import importlib.machinery
import importlib.util
import os
import sys
import threading
import traceback
from pathlib import Path

AUDITED = {
    "open", "fcntl.flock", "os.chmod", "os.chown", "os.getxattr", "os.link", "os.listdir",
    "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.scandir", "os.setxattr", "os.symlink",
    "os.truncate", "os.utime",
}  # fmt: skip
WRAPPED = "access", "fdatasync", "fsync", "lstat", "readlink", "stat", "statvfs"
"""These functions of `os` raise no audit event."""
NO_DISK = "/proc/", "/sys/", "/dev/", "/memfd:", "socket:", "pipe:", "anon_inode:"
"""Paths and the targets of descriptors that begin with these are in memory."""
OWN = tuple(f"{Path(__file__).parents[3]}/{name}/" for name in ("coeld", "lab", "tests"))
"""Faults that the lab or a test has injected into the agent may use the disk."""
FRAMES_SHOWN = 12


def install(findings: str) -> None:
    local, seen, readlink = threading.local(), set(), os.readlink

    def check(call: str, target: object) -> None:
        events = sys.modules.get("asyncio.events")
        if getattr(local, "is_checking", False) or not hasattr(events, "_get_running_loop"):
            return
        if events._get_running_loop() is None:
            return
        local.is_checking = True
        try:
            if isinstance(target, int):
                target = readlink(f"/proc/self/fd/{target}")
            path = os.fsdecode(target or ".").replace("//", "/")
            if not f"{path}/".startswith(NO_DISK):
                record(f"{call} {path}")
        finally:
            local.is_checking = False

    def record(what: str) -> None:
        stack = [each for each in traceback.extract_stack() if each.filename != __file__]
        places = [f"{each.filename}:{each.lineno}" for each in stack if "<" not in each.filename]
        place = next((each for each in reversed(places) if each.startswith(OWN)), places[-1])
        if place.startswith(OWN[1:]) or (place, places[-1]) in seen:
            return
        seen.add((place, places[-1]))
        lines = traceback.format_list(stack[-FRAMES_SHOWN:])
        with Path(findings).open("a") as file:
            file.write(f"on the event loop: {what}, from {place}\n{''.join(lines)}")

    def audit(event: str, arguments: tuple) -> None:
        if event in AUDITED or (event == "import" and arguments[0] not in sys.builtin_module_names):
            check(event, arguments[0])

    def wrapped(function):
        @functools.wraps(function)
        def call(path, *arguments, **options):
            check(f"os.{function.__name__}", path)
            return function(path, *arguments, **options)

        return call

    sys.addaudithook(audit)
    for name in WRAPPED:
        setattr(os, name, wrapped(getattr(os, name)))


if __name__ == "sitecustomize":
    if findings_path := os.environ.pop("LOOP_GUARD", ""):  # children have no event loop
        install(findings_path)
    others = [folder for folder in sys.path if folder != str(Path(__file__).parent)]
    if hidden := importlib.machinery.PathFinder.find_spec(__name__, others):
        hidden.loader.exec_module(importlib.util.module_from_spec(hidden))
