"""Describes one step of the release check: its command, its inputs and what it requires."""

import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

CODE = (".", ":!*.md", ":!docs", ":!tests", ":!benchmarks", ":!.ci", ":!scripts/release")
"""Every step depends on these paths."""
TEST_FILES = "tests/**/test_*.py"
PYTEST = ".venv/bin/python -m pytest"


class Step(NamedTuple):
    name: str
    command: str
    limit_minutes: float
    """This ends a step that hangs. It is far above the step's usual time."""
    inputs: tuple[str, ...] = ()
    """Git pathspecs of what it reads besides CODE."""
    after: tuple[str, ...] = ()
    """These steps, of earlier phases or earlier in its lane, must have passed."""
    is_setup: bool = False
    """It runs whenever a step that needs it does, since its products may have been deleted."""
    packages: str = ""
    """Debian's names."""
    commits: tuple[str, ...] = ()
    root: bool = False
    memory_gb: int = 0
    disk_gb: int = 0

    @property
    def has_tests(self) -> bool:
        return PYTEST in self.command

    def digest(self, with_test_files: bool = True) -> str:
        """Hash the command and the present content of the inputs, committed or not."""
        files = _files(*CODE) | (_files(*self.inputs) if self.inputs else set())
        if not with_test_files:
            files -= _files(f":(glob){TEST_FILES}")
        lines = [self.command, *(f"{file} {file_digest(file)}" for file in sorted(files, key=str))]
        return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:12]

    def lacks(self) -> Iterator[str]:
        """Name each prerequisite that this machine does not meet."""
        if self.root and os.geteuid():
            yield "root"
        elif self.root:
            from lab.network import missing

            if reason := missing():
                yield f"a network lab ({reason})"
        if os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < self.memory_gb * 1e9:
            yield f"{self.memory_gb} GB of memory"
        if shutil.disk_usage(".").free < self.disk_gb * 1e9:
            yield f"{self.disk_gb} GB of free disk"
        for package in self.packages.split() if shutil.which("dpkg-query") else ():
            if "ok installed" not in _output("dpkg-query", "-Wf", "${Status}", package):
                yield f"the package {package}"
        for commit in self.commits:
            if not _output("git", "cat-file", "-t", commit):
                yield f"the commit {commit} (git fetch --unshallow)"


@cache
def file_digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()[:12] if file.is_file() else ""


@cache
def _files(*pathspecs: str) -> frozenset[Path]:
    command = "git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *pathspecs
    names = subprocess.check_output(command, text=True).split("\0")
    return frozenset(file for file in map(Path, names) if file.is_file())


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True).stdout
