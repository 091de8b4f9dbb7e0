"""A memory card that stalls: ext4 on a loop device, whose I/O a control group can hold back.

It needs root and the blkio controller of control groups version 1. Only processes in the card's
group stall, and only when they wait for the device: in fsync, or for data that is not cached. So
the test itself can always use the files.

    with card(folder) as slow:        # raises NoCard
        slow.hold(daemon)             # before it starts
        with slow.stalled("write"):
            ...
"""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Literal

from lab.daemons.agents import Daemon
from lab.daemons.driver import evict
from lab.network import cgroups

BLKIO: Final = Path("/sys/fs/cgroup/blkio")
STALLED_BYTES_PER_S: Final = 2
"""This is the lowest limit that the kernel takes. One sector then needs four minutes."""
READ_AHEAD_KB: Final = 128
"""A microSD card has this. With a loop device's megabytes, one read would cache a whole file."""

Direction = Literal["read", "write"]


class NoCard(Exception):
    """This machine cannot make a stalling card. A test then skips, with this message."""


class Card:
    """Make one with `card`."""

    def __init__(self, root: Path, group: Path) -> None:
        self.root, self._group = root, group
        number = root.stat().st_dev
        self.disk = f"{os.major(number)}:{os.minor(number)}"
        self.prefix = "sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(group)
        """A command that follows these words stalls with the card, as do its children."""

    def hold(self, daemon: Daemon) -> None:
        """Copy a daemon's state directory and store to the card, for its next start."""
        copies = {}
        for key in "state_dir", "store_dir":
            copies[key] = self.root / daemon.name / key.removesuffix("_dir")
            if (source := Path(daemon.settings["device"][key])).exists():
                shutil.copytree(source, copies[key])
        daemon.set(device=copies)
        daemon.state, daemon.prefix = copies["state_dir"], self.prefix

    def limit(self, direction: Direction, bytes_per_s: int) -> None:
        """Limit the card's speed. 0 lifts the limit, and releases what has been held back."""
        path = self._group / f"blkio.throttle.{direction}_bps_device"
        path.write_text(f"{self.disk} {bytes_per_s}")

    @contextlib.contextmanager
    def stalled(self, *directions: Direction) -> Iterator[None]:
        """Hold back reads, writes or, by default, both. A process that waits for them is in state
        D, and does not end before the stall does, even if it is killed."""
        with contextlib.ExitStack() as stack:
            for direction in directions or ("read", "write"):
                stack.callback(self.limit, direction, 0)
                self.limit(direction, STALLED_BYTES_PER_S)
            yield

    def waiting_threads(self) -> list[int]:
        """Return the ids of the group's threads that are in state D."""
        found = []
        for thread in (self._group / "tasks").read_text().split():
            with contextlib.suppress(OSError):  # it has ended
                if Path(f"/proc/{thread}/stat").read_text().rpartition(")")[2].split()[0] == "D":
                    found.append(int(thread))
        return found

    def evict(self, folder: str = "**") -> None:
        """Drop the files in all folders of that name from the page cache, except mapped pages."""
        subprocess.run(["sync", "--file-system", self.root], check=True)
        for path in self.root.rglob(f"{folder}/*"):
            with contextlib.suppress(FileNotFoundError):  # a daemon has just renamed it
                if path.is_file():
                    evict([path])


@contextlib.contextmanager
def card(folder: Path, size_mb: int = 600) -> Iterator[Card]:
    """Mount a new card at `folder`. At the end, kill what is left in its group. Raises NoCard."""
    if os.geteuid() != 0:
        raise NoCard("a stalling card needs root")
    if not os.access(BLKIO / "blkio.throttle.read_bps_device", os.W_OK):
        raise NoCard(f"a stalling card needs the blkio control groups of version 1, in {BLKIO}")
    cgroups.sweep({"blkio": BLKIO})
    image, group = folder.with_name(f"{folder.name}.img"), BLKIO / cgroups.lab_name()
    with contextlib.ExitStack() as stack:
        folder.mkdir(parents=True)
        stack.callback(image.unlink, missing_ok=True)
        _run("mkfs.ext4", "-q", "-E", "nodiscard", image, f"{size_mb}M")
        _run("mount", "-o", "loop", image, folder)
        stack.callback(subprocess.run, ["umount", "--lazy", folder], check=True)
        group.mkdir()
        stack.callback(cgroups.remove, [group])
        made = Card(folder, group)
        read_ahead = Path("/sys/dev/block", made.disk, "queue/read_ahead_kb")
        stack.callback(read_ahead.write_text, read_ahead.read_text())
        read_ahead.write_text(str(READ_AHEAD_KB))
        for direction in "read", "write":
            stack.callback(made.limit, direction, 0)
        yield made


def _run(*command: str | Path) -> None:
    """Raises NoCard."""
    try:
        subprocess.run(command, check=True, capture_output=True, text=True)
    except FileNotFoundError as exc:
        raise NoCard(f"a stalling card needs the program {command[0]}") from exc
    except subprocess.CalledProcessError as exc:
        raise NoCard(f"a stalling card needs ext4 on a loop device: {exc.stderr.strip()}") from exc
