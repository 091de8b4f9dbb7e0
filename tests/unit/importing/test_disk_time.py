"""An install says how long the disk will take, where that is longer than the download."""

import pytest

from coeld.importing import disk_time
from coeld.importing.disk_time import DiskTime, write_bytes_per_s
from coeld.ui.cli import main

GB, MB = 10**9, 10**6


@pytest.mark.parametrize(
    ("download_bytes", "line_rate", "disk_rate", "said"),
    [
        (22 * GB, 20 * MB, 20 * MB, "about 37 min to write 44.0 GB"),
        (22 * GB, 12 * MB, 20 * MB, "about 37 min"),
        (22 * GB, 6 * MB, 20 * MB, ""),
        (22 * GB, 100 * MB, 400 * MB, ""),
        (0, 0, 20 * MB, "about 18 min to write 22.0 GB"),
        (0, 0, 400 * MB, ""),
    ],
)
def test_the_slower_of_disk_and_download_decides(
    tmp_path, monkeypatch, download_bytes, line_rate, disk_rate, said
) -> None:
    monkeypatch.setattr(disk_time, "write_bytes_per_s", lambda _: disk_rate)
    lines, now_s = [], 0
    estimate = DiskTime(tmp_path, lines.append, lambda: now_s)
    estimate.expect(download_bytes, 22 * GB)
    for now_s in range(30 if download_bytes else 0):
        estimate.progress(GB + now_s * line_rate, GB + download_bytes, "downloading")  # resumed
    assert [said in line for line in lines] == [True] * bool(said), lines


def test_the_measurement_leaves_no_file(tmp_path) -> None:
    assert write_bytes_per_s(tmp_path) > 0
    assert not [*tmp_path.iterdir()]


def test_the_command_prints_the_estimate_during_a_download(hub, monkeypatch, capsys) -> None:
    monkeypatch.setattr(disk_time, "MEASURED_BYTES_MIN", 0)
    monkeypatch.setattr(disk_time, "write_bytes_per_s", lambda _: 100)
    assert main(["model", "add", "hf:org/Tiny-GGUF"]) == 0
    assert capsys.readouterr().err.count("the disk will take about") == 1
