"""A reboot in a large swarm reads little more than the board's own weights."""

import pytest

from lab.simulation.repairs import reboots


@pytest.mark.slow
def test_a_reboot_of_a_minute_among_sixteen_boards_reads_at_most_8_gb() -> None:
    for reboot in reboots(16, [8, 13]):
        assert reboot.read_bytes <= 8e9
        assert reboot.speed == pytest.approx(1)
