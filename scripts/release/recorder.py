"""A pytest plugin that records each test, and leaves out those that are recorded as passed.

python -m pytest -p scripts.release.recorder --record=FILE

pytest explains failures only at its end, so they also go to failures.txt beside FILE at once.
"""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.release import records
from scripts.release.cpu_time import CpuTime
from scripts.release.records import Record
from scripts.release.step import file_digest

IN_SEQUENCE = "tests/installed/"
"""The tests of each of these files build on each other, so a file resumes at its beginning."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", type=Path, help="the file of results and times")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("record"):
        config.pluginmanager.register(Recorder(path.absolute()))


class Recorder:
    """Each worker of xdist appends its own tests. A shared fixture counts for its first test."""

    def __init__(self, path: Path) -> None:
        self._path, self._cpu = path, CpuTime()
        self._digests: dict[Path, str] = {}
        self._outcome = "passed", ""

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            records.append(self._path, [Record(report.nodeid, "", *_outcome(report))])

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        self._digests = {path: file_digest(path) for path in {item.path for item in items}}
        passed = {record.test for record in records.read(self._path) if record.outcome == "passed"}
        due = {item for item in items if item.nodeid not in passed}
        whole = {item.path for item in due if item.nodeid.startswith(IN_SEQUENCE)}
        due |= {item for item in items if item.path in whole}
        config.hook.pytest_deselected(items=[item for item in items if item not in due])
        items[:] = [item for item in items if item in due]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed and not hasattr(report, "wasxfail"):
            self._outcome = _outcome(report)
        if report.failed and not hasattr(report, "node"):  # which marks a worker's report
            with self._path.with_name("failures.txt").open("a") as file:
                file.write(f"==== {report.nodeid}\n{report.longreprtext}\n{report.capstdout}\n")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        self._outcome = "passed", ""
        wall_s, cpu_s = time.monotonic(), self._cpu.seconds()
        result = yield
        times_s = round(time.monotonic() - wall_s, 3), round(self._cpu.seconds() - cpu_s, 3)
        record = Record(item.nodeid, self._digests[item.path], *self._outcome, *times_s)
        records.append(self._path, [record])
        return result


def _outcome(report: pytest.TestReport | pytest.CollectReport) -> tuple[str, str]:
    if report.skipped:
        return "skipped", report.longrepr[2].removeprefix("Skipped: ")
    return "failed" if report.when in ("setup", "call") else "error", ""
