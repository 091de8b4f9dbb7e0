"""Which deaths of its engines make a device count as one that keeps dying."""

import pytest

from coeld.swarm.health.own_deaths import OwnDeaths
from coeld.swarm.health.quarantine import SubmissionLog
from coeld.swarm.health.relapses import Relapses
from coeld.wire.deaths import WorkItem
from coeld.wire.health import RelapseCause
from tests.harness.lone_node import Bench


@pytest.mark.parametrize(
    ("batches", "in_pass", "keeps_dying"),
    [
        ([[1], [2]], True, True),
        ([[1], [1]], True, False),
        ([[1], [2]], False, False),
        ([[1, 2], [1, 2]], True, False),
        ([[1], [2, 3]], True, False),
    ],
)
def test_only_deaths_in_the_passes_of_different_single_requests_point_at_the_device(
    batches: list[list[int]], in_pass: bool, keeps_dying: bool
) -> None:
    """In a batch of several requests, one may have caused the failures of all."""
    perception = Bench().node.perception
    submissions = SubmissionLog(perception)
    deaths = OwnDeaths(perception, Relapses(), submissions)
    for attempt, traces in enumerate(batches):
        death = tuple(WorkItem(trace, attempt, 0, 1, in_pass) for trace in traces)
        deaths.add(RelapseCause.DIED, death, has_crashed=False, now=0.0)
    for trace in 1, 2, 3:
        submissions.add_failed(trace, content=100 + trace, now=0.0)
    deaths.review(1.0)
    assert deaths.keeps_dying == keeps_dying
