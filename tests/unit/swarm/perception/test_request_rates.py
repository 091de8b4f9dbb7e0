"""What a device is asked for: smoothed, advertised in steps, and never for noise."""

from random import Random

import pytest

from coeld.swarm.perception.thresholds import HALF_LIFE_S, RateMeter
from coeld.wire.ipc.node import RequestsCounted
from coeld.wire.workload import NO_REQUESTS, Rates


class Device(RateMeter):
    """It remembers the rates that it advertised."""

    def __init__(self) -> None:
        super().__init__()
        self.advertised = NO_REQUESTS

    def advertise(self, now: float) -> Rates | None:
        """Return the rates if they have changed."""
        before, self.advertised = self.advertised, self.rates(self.advertised, now)
        return self.advertised if self.advertised != before else None


def used(requests: int = 1, prompt_tokens: int = 0, tokens: int = 0) -> RequestsCounted:
    return RequestsCounted(requests, prompt_tokens, tokens)


def steady(meter: Device, tokens_per_min: int, minutes: int, start: float) -> list[Rates]:
    """What is advertised while that many tokens are asked for in every minute."""
    advertised = []
    for minute in range(minutes):
        now = start + 60 * minute
        meter.count(used(1, 0, tokens_per_min), now)
        advertised += [asked for asked in (meter.advertise(now),) if asked is not None]
    return advertised


@pytest.mark.parametrize("tokens_per_min", [1, 30, 1000])
def test_steady_demand_is_advertised_within_a_factor_of_two(tokens_per_min: int) -> None:
    meter = Device()
    steady(meter, tokens_per_min, 180, 0.0)
    advertised = meter.advertised
    assert 30 < advertised.requests < 120
    assert 30 * tokens_per_min < advertised.tokens < 120 * tokens_per_min
    assert advertised.prompt_tokens == 0


def test_one_request_adds_little_and_is_forgotten_in_steps() -> None:
    meter = Device()
    meter.count(used(1, 50, 200), 0.0)
    assert meter.advertise(0.0) == Rates(3, 130, 657)
    advertised = []
    while meter.due < float("inf"):
        now = meter.due
        if news := meter.advertise(now):
            advertised.append((round(now), news.tokens))
        assert meter.due > now
    assert meter.advertised == NO_REQUESTS
    assert [tokens for _, tokens in advertised] == sorted(
        (tokens for _, tokens in advertised), reverse=True
    )
    assert advertised[-1][0] < 12 * HALF_LIFE_S


@pytest.mark.parametrize("seed", range(10))
def test_noise_around_a_steady_demand_is_not_told(seed: int) -> None:
    """Tokens per minute ±10 %, and answers that come in bursts of a few minutes."""
    meter, rng = Device(), Random(seed)
    steady(meter, rng.choice([90, 350, 1000]), 240, 0.0)
    before = meter.advertised
    for minute in range(60):
        now = 240 * 60.0 + 60 * minute
        tokens = round(before.tokens / 60 * rng.uniform(0.9, 1.1))
        meter.count(used(1, 0, tokens), now)
        assert meter.advertise(now) is None, f"seed={seed}"


def test_the_end_of_demand_is_advertised_about_twice_per_half_life() -> None:
    meter = Device()
    steady(meter, 1000, 180, 0.0)
    advertised = []
    while meter.advertised != NO_REQUESTS:
        if news := meter.advertise(meter.due):
            advertised.append(news)
    lasts = advertised[0].tokens
    assert lasts < 65536
    assert len(advertised) <= 3 * 28, "three rates of at most 1.5^28 per hour"
