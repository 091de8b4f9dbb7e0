"""Today's code speaks the baseline's protocol, and derives the same results from the same inputs.

A failure here means that the change would split a swarm. CONTRIBUTING.md describes what to do.
"""

import pytest

from tests.compatibility import derived, protocol, record
from tests.compatibility.outline import breaks
from tests.harness.releases import BASELINE, source_of


def test_the_baseline_tolerates_every_type_that_crosses_between_devices() -> None:
    found = breaks(record.read("types"), protocol.types(), protocol.GROWTH)
    assert not found, "\n".join(found)


def test_versions_routes_topics_and_limits_are_those_of_the_baseline() -> None:
    recorded, today = record.read("constants"), protocol.constants()
    assert {name: today.get(name) for name in recorded} == recorded


@pytest.mark.parametrize("kind", derived.DERIVATIONS)
def test_members_derive_the_same_as_the_baseline(kind: str) -> None:
    for name, (case, expected) in record.read("derived")[kind].items():
        assert derived.derive(kind, case) == expected, name


@pytest.mark.slow
def test_the_record_is_what_the_real_baseline_gives(tmp_path) -> None:
    record.record_from(source_of(BASELINE), folder := tmp_path / "record")
    for part in record.FILES:
        assert record.read(part, folder) == record.read(part), f"{part} has been edited"
