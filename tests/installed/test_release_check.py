"""scripts/release-check, in a repository with small steps and tests."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from lab.installing.machine import ROOT
from lab.waiting import until

PLAN = """
import os
from scripts.release.step import PYTEST, Step

def step(name, **fields):
    return Step(name, f"sh part {name}", **{"limit_minutes": 5, "after": ("setup",)} | fields)

os.environ["CHECK_PID"] = str(os.getpid())
ALLOWED_SKIPS = ("no GPU",)
PHASES = [
    [[step("setup", after=(), is_setup=True)]],
    [[step("left", inputs=("docs",))], [step("right")]],
    [[Step("tests", f"{PYTEST} $OPTIONS tests", 5, inputs=("tests",))]],
    [[step("brief", limit_minutes=0.001), step("huge", disk_gb=10**9, commits=("0badc0de",))]],
]
"""
TESTS = """
import subprocess, pytest

def part(name):
    if reason := subprocess.check_output(["sh", "part", name], text=True).strip():
        pytest.skip(reason)

def teardown_module():
    subprocess.run("eval $teardown", shell=True, check=True)

def test_1(): part(__name__[-1] + "1")
def test_2(): part(__name__[-1] + "2")
"""
FILES = {
    "scripts/release/plan.py": PLAN,
    "part": 'echo $1 >>build/ran; eval "$(printenv $1)"',
    "tests/installed/test_a.py": TESTS,
    "tests/test_b.py": TESTS,
    ".venv/bin/python": f'#!/bin/sh\nexec "{sys.executable}" "$@"',
    **dict.fromkeys(("pytest.ini", "CHANGELOG.md", "docs/page.md", "build/ran"), ""),
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / "scripts", "scripts")
    copied = {name: (ROOT / name).read_text() for name in (".gitignore", "lab/sizes.py")}
    for name, text in (FILES | copied).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    Path(".venv/bin/python").chmod(0o755)
    subprocess.run(["git", "init", "-q"], check=True)


def check(words: str, says: str = "", **parts: str) -> tuple[int, str]:
    """Return the exit status and the parts that ran. Each part runs the command given for it."""
    Path("build/ran").write_text("")
    env = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **parts}
    command = "scripts/release-check", *words.split()
    done = subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, timeout=300)
    assert says in done.stdout
    return done.returncode, " ".join(sorted(Path("build/ran").read_text().split()))


def test_a_step_runs_until_it_has_passed_with_its_present_inputs() -> None:
    assert check("left right", setup="exit 1") == (1, "setup")
    assert check("left right", "exit status 3", left="exit 3") == (1, "left right setup")
    assert check("--list left", "left         failed") == (1, "")
    assert check("left right", "in 2 runs") == (0, "left setup")
    for name, ran in (
        ("CHANGELOG.md", ""),
        ("docs/page.md", "left setup"),
        ("a.c", "left right setup"),
    ):
        Path(name).write_text("changed")
        assert check("left right") == (0, ran)
    assert check("--restart left") == (0, "left setup")
    assert check("--full left", left='[ "$COELD_FULL" = 1 ]') == (0, "left setup")


def test_lanes_run_side_by_side() -> None:
    parts = {"setup": "mkfifo build/pipe", "left": "echo >build/pipe", "right": "cat build/pipe"}
    assert check("left right", **parts)[0] == 0


def test_nothing_runs_if_a_prerequisite_is_missing() -> None:
    assert check("left huge", "GB of free disk, the commit 0badc0de") == (2, "")


def test_a_step_that_hangs_fails() -> None:
    assert check("brief", "over its limit", brief="exec sleep 1000")[0] == 1


def test_an_interrupted_check_leaves_no_daemon_and_resumes_by_test() -> None:
    script = "setsid sleep 1000 >&- & echo $! >build/pid; kill $CHECK_PID; wait"
    assert check("tests", "interrupted", b2=script) == (1, "a1 a2 b1 b2")
    daemon = int(Path("build/pid").read_text())
    until(
        lambda: (
            not any(p.pid == daemon and p.info["cmdline"] for p in psutil.process_iter(["cmdline"]))
        )
    )
    assert check("tests", "4 passed") == (0, "b2")
    Path("tests/test_b.py").write_text(f"{TESTS}\n")
    assert check("tests", teardown="false") == (1, "b1 b2")
    assert check("tests") == (0, "b1 b2")


@pytest.mark.parametrize(
    "options", ["", pytest.param("-p xdist.plugin -n 2", marks=pytest.mark.slow)]
)
def test_only_a_listed_skip_passes(options: str) -> None:
    assert check("tests", "NOT LISTED: no root", a2="echo no root", OPTIONS=options)[0] == 1
    assert check("tests", "1 skipped: no GPU", a2="echo no GPU", OPTIONS=options) == (0, "a1 a2")


def test_a_tests_time_includes_its_processes() -> None:
    burn = f"'{sys.executable}' -c 'import time\nwhile time.process_time() < 0.3: pass'"
    assert check("tests", "1 failed, 3 passed", b1=f"{burn}; false")[0] == 1
    rows = map(str.split, Path("build/release-check/times.tsv").read_text().splitlines())
    ((wall_s, cpu_s, _, test),) = (row for row in rows if row[2] == "failed")
    assert test == "tests/test_b.py::test_1"
    assert min(float(wall_s), float(cpu_s)) > 0.2
