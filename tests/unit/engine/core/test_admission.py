"""Unless engine.requests_max is set, its default applies to each stage of a route."""

import pytest

from coeld.errors import ConfigError
from coeld.settings.config import load, parse
from lab.engines.span_devices import CHAIN, GROUP, A, B, C, routed


@pytest.mark.parametrize(
    ("route", "is_per_stage", "admitted"), [(CHAIN, True, 12), (CHAIN, False, 4), (GROUP, True, 4)]
)
def test_the_route_admits_its_share_and_all_get_the_same_text(
    device, expected, route, is_per_stage: bool, admitted: int
) -> None:
    asked, *_ = routed([device(node) for node in (A, B, C)], route)
    asked.scheduler.active_max, asked.scheduler.is_limit_per_stage = 4, is_per_stage
    requests = [asked.submit(3) for _ in range(14)]
    assert len(asked.scheduler.active) == admitted
    asked.finish()
    assert [each.listener.tokens for each in requests] == [expected[:3]] * 14


def test_a_limit_counts_as_set_also_if_it_equals_the_default(tmp_path) -> None:
    (empty := tmp_path / "agent.toml").touch()
    assert not parse("[engine]\nthreads = 2").engine.requests_max_is_set
    assert parse("[engine]\nrequests_max = 4").engine.requests_max_is_set
    assert load(empty, {"COELD_ENGINE_REQUESTS_MAX": "4"}).engine.requests_max_is_set
    with pytest.raises(ConfigError, match="unknown key"):
        parse("[engine]\nrequests_max_is_set = true")
