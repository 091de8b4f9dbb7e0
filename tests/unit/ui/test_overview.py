"""Plain `coeld status` answers the owner's questions on one small screen."""

from typing import Any

import pytest

from coeld.ui.render.overview import overview
from tests.harness.swarm_status import judged, member, path_to, swarm, typed

WORKLOAD = {"prompt_tokens": 11_223, "answer_tokens": 1_478, "users": 12}
NOW = 1_800_000_000


def request(state: str, **fields: Any) -> dict[str, Any]:
    usual = {"model": "tiny", "state": state, "prompt_tokens": 9900, "cached_tokens": 0}
    return usual | {"processed_tokens": 2048, "generated_tokens": 0, "remaining_s": None} | fields


def lines_of(status: dict[str, Any]) -> list[str]:
    return overview(typed(judged(status, NOW)), NOW).splitlines()


def test_four_busy_devices_of_which_one_is_away_fit_24_lines_of_80_columns() -> None:
    devices = [member(number, memory_budget_bytes=16 * 10**9) for number in range(4)]
    status = swarm(*devices[1:])
    status["network"] |= {
        "encrypted": True,
        "members": [one | {"last_seen": NOW - 10**6} for one in devices[:3]],
        "paths": [path_to(devices[1]), path_to(devices[2], kind="wifi", adapter="wlx00e04c680001")],
    }
    status["requests"] = [request("waiting")] * 20 + [
        request("prefill", remaining_s=185),
        request("decode", generated_tokens=57),
    ]
    status["node"]["routes"]["tuned_for"] = WORKLOAD
    lines = lines_of(status)
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    text = [" ".join(line.split()) for line in lines]
    for line in (
        "coeld remove raspberry-pi-in-the-attic-0 --gone",
        "model tiny: 20.0 tok/s measured, 25.0 tok/s predicted, context 8,192 tokens",
        "raspberry~he-attic-3 active 50 % 0 of 16,000 MB this device",
        "raspberry~he-attic-2 active 50 % 0 of 16,000 MB Wi-Fi wlx00e04c680001",
        "raspberry~he-attic-1 standby - 0 of 16,000 MB cable eth0, 0.42 ms",
        "reading the prompt: 2,048 of 9,900 tokens, about 3.1 min left",
        "answering: 57 tokens so far",
        "and 18 more",
    ):
        assert line in text
    assert any(line.startswith("raspberry~he-attic-0 away since 2027-01-0") for line in text)
    assert "power supply is too weak" in " ".join(text)


def test_a_swarm_says_what_its_layout_is_tuned_for() -> None:
    status = swarm(*map(member, range(4)))
    status["node"]["routes"]["tuned_for"] = WORKLOAD
    expected = "  layout tuned for 12 users, 11,223 new prompt tokens and 1,478 answer tokens"
    assert expected in lines_of(status)


def test_a_start_shows_its_progress() -> None:
    status = swarm(member(0))
    status["node"]["routes"]["covered"] = 0
    status["weights"]["download"] = {"done_bytes": 30, "total_bytes": 120, "remaining_s": 8.2}
    lines = lines_of(status)
    assert lines[1] == "  25 % done, about 8.2 s left"
    assert "requests to this device: none" in lines


def test_devices_with_the_default_host_name_get_short_ids_and_a_hint() -> None:
    twins = (member(0, name="raspberrypi", node=digit * 16) for digit in "ab")
    text = "\n".join(lines_of(swarm(*twins)))
    assert "raspberrypi aaaa  " in text
    assert "device.name" in text


def test_replicas_answer_alone() -> None:
    status = typed(swarm(member(1, serving=240), member(2, serving=240)))
    status.node.routes.answering_alone = [one.node for one in status.node.members]
    shown = overview(status, 0)
    assert shown.count("answers alone  100 %") == 2
    assert "standby" not in shown


@pytest.mark.parametrize(("tokens", "warns"), [(57_300, False), (60_000, True)])
def test_a_conversation_beyond_its_copies_is_named(tokens: int, warns: bool) -> None:
    status = swarm(member(1), member(2))
    protection = {"tokens": tokens, "protected_tokens": 57_216, "recompute_s": 200}
    status["engine"]["stats"]["protection"] = protection
    assert ("Only 57,216 of the latest" in overview(typed(status), 0)) == warns


@pytest.mark.parametrize(("missing_bytes", "state"), [(0, "loading"), (10**8, "lacks memory")])
def test_a_share_that_cannot_fit_is_not_called_loading(missing_bytes: int, state: str) -> None:
    status = swarm(member(1, serving=0))
    status["node"]["routes"]["missing_bytes"] = missing_bytes
    assert f"  {state}  " in overview(typed(status), 0)


@pytest.mark.parametrize(("count", "is_told"), [(64, False), (65, True)])
def test_devices_beyond_the_limit_are_explained_and_are_no_fault(count: int, is_told: bool) -> None:
    lines = lines_of(swarm(*map(member, range(count))))
    assert lines[0].startswith("ready")
    assert ("At most 64 compute a model" in " ".join(lines)) == is_told


def test_a_rejected_edit_of_the_aliases_is_shown_as_text() -> None:
    status = swarm(member(0))
    status["storage"]["rejected_edit"] = "line 3: unknown key \x1b[2J."
    lines = lines_of(status)
    assert lines[0].startswith("ready")
    assert "aliases have an edit that is not applied. line 3: unknown key \\x1b[2J." in lines
