"""agent.toml and the devices file explain the same mistakes in the same words."""

from pathlib import Path

import pytest

from coeld.errors import ConfigError
from coeld.planning.fleet import parse_fleet, read_fleet
from coeld.settings.config import load, parse

DEVICE = '[[device]]\nprofile = "n100"\n'
MISTAKES = {
    "budget_mb = 18,5": "line 3, budget_mb: write a point",
    "budget_mb = 18 500": "line 3, budget_mb: write 18500",
    "budget_mb = 2 GB": "line 3, budget_mb: write the number alone",
    "budget_mb = " + "9" * 5000: "line 3, budget_mb: the number is too long.$",
    "budget_mb = 0x" + "f" * 5000: "line 3, budget_mb: the number is too long.$",
    f'budget_mb = "{"9" * 400} GB"': "line 3: .*budget_mb",
    'budget_mb = "18.5"': "line 3: .*budget_mb",
    "budget_mb\u00a0= 18": "line 3, budget_mb: .*no-break space",
    "budget_mb =\u00a018": "line 3, budget_mb: .*no-break space",
    "budget_mb = 18\u202f500": "line 3, budget_mb: .*narrow no-break space",
    "\u200bbudget_mb = 18": "line 3: .*zero width space",
    "budget_mb: 18": "line 3: write key = value",
    "budget_mb = 1\nbudget_mb = 2": "line 4, budget_mb: this is defined twice",
    "```toml": "line 3: this is a Markdown code fence",
    "// mine": "line 3: a comment starts with #",
}


@pytest.mark.parametrize("line", MISTAKES, ids=lambda line: line[:20])
def test_a_mistake_is_named_with_its_line_in_both_files(line: str) -> None:
    for read, head in (parse, "\n[memory]\n"), (parse_fleet, DEVICE):
        for end in "", "\n", "\r\n":
            with pytest.raises(ConfigError, match=MISTAKES[line]):
                read(head + line + end, "file.toml")


def test_strings_and_comments_keep_their_no_break_spaces() -> None:
    assert parse('device.store_dir = "Pi\u00a05" #\u00a0```').device.store_dir == "Pi\u00a05"


def test_a_devices_file_may_have_fractions_units_and_an_upper_case_suffix(tmp_path: Path) -> None:
    path = tmp_path / "HOME.TOML"
    path.write_text(DEVICE + 'disk_mb_per_s = 87.5\ncut_us = 99.9\nmemory_gb = "8 GB"')
    plain = DEVICE + "disk_mb_per_s = 88\ncut_us = 100\nmemory_gb = 8"
    assert read_fleet(str(path)) == parse_fleet(plain, "plain")


def test_a_profile_and_a_link_may_be_written_as_people_write_them() -> None:
    exact = parse_fleet('[[device]]\nprofile = "raspberry-pi-5"\nlink = "wifi"', "exact")
    assert parse_fleet('[[device]]\nprofile = "Raspberry Pi 5"\nlink = "Wi-Fi"', "typed") == exact
    assert read_fleet("4 x Raspberry Pi 5, Intel N100") == read_fleet("4xraspberry-pi-5,n100")


def test_a_large_or_endless_file_is_refused(tmp_path: Path) -> None:
    (large := tmp_path / "large.toml").write_text("#" * (8 << 20))
    with pytest.raises(ConfigError, match="is larger than"):
        load(large)
    with pytest.raises(ConfigError, match="is larger than"):
        load(Path("/dev/zero"))


def test_a_key_with_very_many_parts_is_refused_with_its_line() -> None:
    with pytest.raises(ConfigError, match=r"line 2.*too many parts"):
        parse("\n" + "a." * 30_000 + "a = 1", "agent.toml")
