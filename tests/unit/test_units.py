"""Lengths of time and sizes are written with one unit each."""

from coeld.units import duration_text, size_text


def test_a_duration_has_a_decimal_only_below_ten_of_its_unit() -> None:
    texts = {0: "0 s", 0.44: "0.4 s", 9.97: "10 s", 119: "119 s", 120: "2 min", 200: "3.3 min"}
    texts |= {2230: "37 min", 9000: "2.5 h", 47 * 3600: "47 h", 1.7e9: "19,676 days"}
    assert {seconds: duration_text(seconds) for seconds in texts} == texts


def test_a_size_has_a_decimal_unit() -> None:
    texts = {0: "0.0 kB", 48_000: "48.0 kB", 10**6: "1.0 MB", 1379e6: "1.4 GB", 2e12: "2,000.0 GB"}
    assert {size: size_text(size) for size in texts} == texts
