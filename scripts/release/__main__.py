"""Runs everything that CI does not; scripts/release/plan.py has the steps.

A step or test that has passed is not repeated until its inputs change, so the same command resumes
after an interruption. Logs, and each test's wall and processor time, are in build/release-check.
The exit status is 0 if all chosen steps have passed, and 2 if a prerequisite is missing.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from threading import Event
from typing import NamedTuple

from lab.sizes import sized
from scripts.release import processes, records
from scripts.release.cpu_time import CpuTime
from scripts.release.plan import ALLOWED_SKIPS, PHASES
from scripts.release.step import Step

FOLDER = Path("build/release-check", sized("", "full"))
STEPS = {step.name: step for phase in PHASES for lane in phase for step in lane}
KEEP_FAILED = f"-o tmp_path_retention_policy=failed -o tmp_path_retention_count={len(STEPS)}"
RECORDING = f"-v {KEEP_FAILED} -p scripts.release.recorder --record="
NO_TESTS_RAN = 5
REPORT_S = 60


class Result(NamedTuple):
    """The times and `runs` add up over resumed runs."""

    digest: str = ""
    outcome: str = "not run"
    note: str = ""
    wall_s: float = 0
    cpu_s: float = 0
    runs: int = 0


class Job:
    """A step with its present inputs, and what is stored of it."""

    def __init__(self, step: Step) -> None:
        self.step, self._digest = step, step.digest()
        self.folder = FOLDER / f"{step.name}-{step.digest(with_test_files=False)}"
        self.log, self.tests = self.folder / "log.txt", self.folder / "tests.jsonl"
        self.is_running = False

    @property
    def result(self) -> Result:
        try:
            stored = Result(*json.loads((self.folder / "result.json").read_bytes()))
        except (FileNotFoundError, ValueError):
            return Result()
        if stored.digest != self._digest:
            return stored._replace(outcome="not run", note="test files have changed")
        return stored

    @property
    def has_passed(self) -> bool:
        return self.result.outcome == "passed"

    def run(self, stop: Event) -> None:
        before, command = Result() if self.step.is_setup else self.result, self.step.command
        self.folder.mkdir(parents=True, exist_ok=True)
        self.log.touch()
        if self.step.has_tests:
            records.keep_passed(self.tests)
            command += f" {RECORDING}{self.tests}"
        say(f"{self.step.name}: {self.step.command} > {self.log}")
        began_s, cpu, self.is_running = time.monotonic(), CpuTime(), True
        status = processes.run(command, self.log, 60 * self.step.limit_minutes, stop)
        self.is_running = False
        times_s = before.wall_s + time.monotonic() - began_s, before.cpu_s + cpu.seconds()
        if status is not None:
            verdict = self._judge(status)
        elif stop.is_set():
            verdict = "not run", "interrupted"
        else:
            verdict = "failed", f"over its limit of {self.step.limit_minutes:g} minutes"
        result = Result(self._digest, *verdict, *times_s, before.runs + 1)
        (self.folder / "result.json").write_text(json.dumps(result))
        say(f"{self.step.name}: {result.outcome}")

    def _judge(self, status: int) -> tuple[str, str]:
        if not self.step.has_tests:
            return ("failed", f"exit status {status}") if status else ("passed", "")
        tests = records.read(self.tests)
        counts = Counter("unlisted skips" if is_unlisted(test) else test.outcome for test in tests)
        note = ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()))
        if status not in (0, NO_TESTS_RAN) and not {"failed", "error"} & counts.keys():
            self.tests.unlink()  # any of them may be the cause
            return "failed", f"exit status {status}"
        is_green = counts["passed"] and counts.keys() <= {"passed", "skipped"}
        return "passed" if is_green else "failed", note or "no tests"


def is_unlisted(test: records.Record) -> bool:
    is_allowed = any(re.fullmatch(allowed, test.skip_reason) for allowed in ALLOWED_SKIPS)
    return test.outcome == "skipped" and not is_allowed


def say(text: str) -> None:
    os.write(sys.stdout.fileno(), f"{text}\n".encode())


def due_steps(jobs: dict[str, Job], wanted: set[str]) -> set[str]:
    """Add the earlier steps that these need."""
    due = set(wanted)
    for step in reversed(STEPS.values()):
        if step.name in due:
            due |= {n for n in step.after if STEPS[n].is_setup or not jobs[n].has_passed}
    return due


def missing_prerequisites(steps: list[Step]) -> list[str]:
    """Install the steps' Debian packages, and return what is still missing."""
    packages = sorted({package for step in steps for package in step.packages.split()})
    subprocess.run(["bash", "-c", 'source scripts/_common; apt_install "$@"', "-", *packages])
    return [
        f"{step.name} needs {', '.join(lacks)}." for step in steps if (lacks := [*step.lacks()])
    ]


def run_phases(jobs: dict[str, Job], due: set[str]) -> None:
    def run_lane(lane: list[Step]) -> None:
        for step in lane:
            is_ready = all(jobs[name].has_passed for name in step.after)
            if step.name in due and is_ready and not stop.is_set():
                jobs[step.name].run(stop)

    stop, began_s = Event(), time.monotonic()
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda *_: stop.set())
    for phase in PHASES:
        with ThreadPoolExecutor(len(phase)) as pool:
            lanes = [pool.submit(run_lane, lane) for lane in phase]
            while wait(lanes, REPORT_S).not_done:
                for job in filter(lambda job: job.is_running, jobs.values()):
                    last_line = job.log.read_text(errors="replace").strip().rpartition("\n")[2]
                    say(f"  {job.step.name}: {last_line[:120]}")
        for lane in lanes:
            lane.result()
    ending = "was interrupted after" if stop.is_set() else "took"
    say(f"\nThis run {ending} {(time.monotonic() - began_s) / 60:.1f} minutes.")


def report(jobs: dict[str, Job]) -> None:
    """Print the skips and the table, and write the tests' times to times.tsv, longest first."""
    tests = [test for job in jobs.values() for test in records.read(job.tests)]
    tests.sort(key=lambda test: -test.wall_s)
    lines = (f"{test.wall_s}\t{test.cpu_s}\t{test.outcome}\t{test.test}\n" for test in tests)
    FOLDER.mkdir(parents=True, exist_ok=True)
    (FOLDER / "times.tsv").write_text("".join(["wall_s\tcpu_s\toutcome\ttest\n", *lines]))
    skips = Counter((t.skip_reason, is_unlisted(t)) for t in tests if t.outcome == "skipped")
    for (reason, unlisted), count in sorted(skips.items()):
        say(f"{count} skipped{', NOT LISTED' * unlisted}: {reason}")
    say(f"\n{'step':<13}{'result':<8}minutes    CPU")
    for name, job in jobs.items():
        _, outcome, note, wall_s, cpu_s, runs = job.result
        notes = note, f"in {runs} runs" * (runs > 1), f"see {job.log}" * (outcome == "failed")
        times = f"{wall_s / 60:7.1f}{cpu_s / 60:7.1f}"
        say(f"{name:<13}{outcome:<8}{times}  {'; '.join(filter(None, notes))}".rstrip())


def main() -> int:
    parser = argparse.ArgumentParser("scripts/release-check", None, __doc__, allow_abbrev=False)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"only these: {', '.join(STEPS)}")
    parser.add_argument("--list", action="store_true", help="only show the table")
    parser.add_argument("--restart", action="store_true", help="repeat what has passed")
    parser.add_argument("--full", action="store_true", help="all seeds and sizes; takes hours")
    args = parser.parse_args()
    if unknown := set(args.steps) - STEPS.keys():
        parser.error(f"there is no step {min(unknown)}: choose from {', '.join(STEPS)}")
    if not Path(".git").exists():
        parser.error("a release is checked in a Git clone")
    jobs, chosen = {name: Job(step) for name, step in STEPS.items()}, args.steps or [*STEPS]
    if not args.list:
        due = due_steps(jobs, {n for n in chosen if args.restart or not jobs[n].has_passed})
        if missing := missing_prerequisites([STEPS[name] for name in STEPS if name in due]):
            say("\n".join([*missing, "Nothing has run. Provide these, or name other steps."]))
            return 2
        for name in chosen if args.restart else ():
            shutil.rmtree(jobs[name].folder, ignore_errors=True)
        run_phases(jobs, due)
    report(jobs)
    return int(not all(jobs[name].has_passed for name in chosen))


if __name__ == "__main__":
    sys.exit(main())
