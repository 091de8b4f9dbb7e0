"""Tests the form of the log's lines, in a file and under journald."""

import logging
import os
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from coeld.host import logs

PROGRAM = """
import logging
from coeld.host.logs import configure_logging
configure_logging()
logging.getLogger("coeld.agent").warning("the disk is full")
logging.getLogger("uvicorn").info("started")
"""


@pytest.mark.parametrize(
    ("journal", "prefix"), [(True, "<4>"), (False, r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d ")]
)
def test_a_line_has_a_time_unless_journald_adds_it(tmp_path: Path, journal, prefix) -> None:
    path = tmp_path / "log"
    with path.open("w") as log:
        stream = (path if journal else tmp_path).stat()  # else the variable is only inherited
        environment = os.environ | {"JOURNAL_STREAM": f"{stream.st_dev}:{stream.st_ino}"}
        subprocess.run([sys.executable, "-c", PROGRAM], stderr=log, env=environment, check=True)
    assert re.fullmatch(f"{prefix}WARNING the disk is full\n", path.read_text())


def test_a_stalled_log_holds_up_no_caller_and_counts_what_it_drops(monkeypatch) -> None:
    monkeypatch.setattr(logs, "BACKLOG_MAX", 3)
    monkeypatch.setattr(logs, "FLUSH_S", 20)
    began, disk, lines = threading.Event(), threading.Event(), []

    class StalledFile(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            began.set()
            assert disk.wait(20)
            lines.append(record.getMessage())

    log = logging.Logger("stalled")
    log.addHandler(handler := logs.ThreadedHandler(StalledFile()))
    log.info("first")
    assert began.wait(20)
    monkeypatch.setattr(logs, "WAIT_S", 600)  # no later line waits
    for number in range(5):
        log.info("%s", changing := [number])
        changing.clear()
    disk.set()
    handler.flush()
    log.info("last")
    assert lines[:4] == ["first", "[0]", "[1]", "[2]"]
    assert (lines[4].startswith("2 lines are missing"), lines[5:]) == (True, ["last"])
