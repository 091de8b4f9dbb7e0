"""Runs real daemons of different releases in one swarm."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Self

from lab import isolation
from lab.daemons import engine_faults, steady_host
from lab.daemons.agents import ROOT, Daemon
from lab.daemons.group import FaultyDevice
from tests.harness.releases import BASELINE, source_of

FUTURE_MODEL = "future"
PADDED_ANCILLARY_DATA = "import socket\n\nsocket.CMSG_LEN = socket.CMSG_SPACE\n"
"""With conda-forge's Python, an encrypted engine of 0.6.0 overlooks the connections that its agent
hands over, because their buffer lacks padding. This lets it work as it does with other builds."""


class ReleaseDevice(FaultyDevice):
    """Runs the source in `release`. The steady sensors and the injected faults are that release's
    own too, because they patch its internals."""

    release = ROOT
    is_steady = False

    def command(self, *words: str | Path) -> list[str | Path]:
        faults, steady = map(self._in_release, (engine_faults.__file__, steady_host.SITE))
        (site := self.folder / "site").mkdir(exist_ok=True)
        loader = engine_faults.SITECUSTOMIZE.format(source=faults, folder=str(self.folder))
        padding = "" if self.release == ROOT else PADDED_ANCILLARY_DATA
        (site / "sitecustomize.py").write_text(loader + padding)
        paths = os.pathsep.join((steady, isolation.SITE, str(site), str(self.release)))
        return ["env", f"PYTHONPATH={paths}", sys.executable, "-m", "coeld", *words]

    def start(self, command: Sequence[str | Path] = (), folder: Path | None = None) -> Self:
        self.loop_guard = Daemon.loop_guard if self.release == ROOT else None
        self._keep_calibration()
        return super().start(command, folder or self.release)

    def switch_to(self, release: Path) -> None:
        """Restart it as that release, as an upgrade or a rollback does."""
        self.stop()
        self.release = release
        self.start()

    def coeld(self, *words: str | Path) -> str:
        """Run a command of its release, and return the output."""
        command = self.command(*words, "--config", self.config)
        return subprocess.check_output(command, cwd=self.release, text=True)

    def running_release(self) -> Path:
        """Return the source from which its engine has really loaded the kernels."""
        paths = (each.path for child in self.children() for each in child.memory_maps())
        return next(Path(path).parents[4] for path in paths if path.endswith("/_kernels.so"))

    def _keep_calibration(self) -> None:
        """An engine would drop speeds that other kernels have measured."""
        stored = json.loads((path := self.state / "calibration.json").read_text())
        stored["depends_on"]["build"] = kernels_build(self.release)
        path.write_text(json.dumps(stored))

    def _in_release(self, path: str) -> str:
        return str(self.release / Path(path).relative_to(ROOT))


@cache
def kernels_build(release: Path) -> str:
    code = "from coeld.engine.serving.bench.calibrate import processor; print(processor()['build'])"
    return subprocess.check_output([sys.executable, "-c", code], cwd=release, text=True).strip()


def baseline() -> Path:
    return source_of(BASELINE)


def with_future_format(folder: Path) -> Path:
    """Copy today's source, and make it write the model FUTURE_MODEL in a new store format."""
    for package in "coeld", "lab":
        shutil.copytree(ROOT / package, folder / package)
    with (folder / "coeld/wire/demand.py").open("a") as file:
        file.write("STORE_FORMAT_MAX += 1\n")
    with (folder / "coeld/store/manifest.py").open("a") as file:
        file.write(
            "_format_with = Manifest._format_with\n"
            "Manifest._format_with = lambda self, blobs: (\n"
            f"    STORE_FORMAT_MAX if self.name == {FUTURE_MODEL!r}\n"
            "    else _format_with(self, blobs)\n"
            ")\n"
        )
    return folder
