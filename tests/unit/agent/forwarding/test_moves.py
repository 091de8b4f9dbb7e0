"""When a waiting request moves to another member, and which request goes first."""

from coeld.agent.forwarding.choice import Candidate, RequestOutline
from coeld.agent.forwarding.ledger import Ledger
from coeld.agent.forwarding.moves import MOVES_MAX, Waiting, better_places, in_turn
from coeld.agent.forwarding.protocol import MemberLoad
from coeld.wire.fair_queue import Ticket
from coeld.wire.requests import Admitted, PromptProgress

BOARD = Candidate(50_000, 100.0, lambda others: 30_000 * others, places=4)
EQUAL = dict.fromkeys("abc", BOARD)
FIFTH = Waiting("a", RequestOutline(100, 100), 100, 0.5)


def places(speeds: dict, *queue: Waiting, **requests: int) -> list[str]:
    loads = {node: MemberLoad(count) for node, count in requests.items()}
    left = sum(each.left_tokens for each in queue)
    return better_places("a", speeds, loads | {"a": MemberLoad(requests["a"], left)}, queue)


def test_it_moves_only_to_a_free_place_and_prefers_the_least_busy_member() -> None:
    assert places(EQUAL, FIFTH, a=5, b=3, c=0) == ["c", "b"]
    assert places(EQUAL, FIFTH, a=30, b=4, c=5) == []
    small = BOARD._replace(cache_tokens=256)
    assert places(EQUAL | {"c": small}, FIFTH, a=5, b=3, c=0) == ["b"]


def test_it_does_not_move_for_ever() -> None:
    assert places(EQUAL, FIFTH._replace(moves=MOVES_MAX), a=5, b=0) == []


def test_a_slow_member_gets_the_end_of_a_long_queue_or_a_request_that_has_waited_long() -> None:
    speeds = EQUAL | {"b": BOARD._replace(token_us=300_000)}
    assert places(speeds, *[FIFTH] * 8, a=12, b=0) == []
    assert places(speeds, FIFTH, a=12, b=0) == ["b"]
    assert places(speeds, FIFTH._replace(waited_s=20), a=5, b=0) == ["b"]


def test_it_passes_over_a_busy_member_for_a_replica_that_is_nearly_loaded() -> None:
    loads = {"a": MemberLoad(5, 100), "b": MemberLoad(1), "c": MemberLoad()}
    for next_replica_s, better in (0, ["c"]), (8, ["c"]), (10, ["c", "b"]):
        assert better_places("a", EQUAL, loads, [FIFTH], next_replica_s) == better


def test_it_leaves_a_coordinator_that_is_no_longer_a_candidate() -> None:
    assert places({"b": BOARD._replace(token_us=10**7)}, FIFTH, a=5, b=0) == ["b"]


def test_a_conversation_stays_with_its_cache_or_moves_to_it() -> None:
    turn = FIFTH._replace(outline=RequestOutline(20_000, 100, {"earlier": 19_900}))
    assert places(EQUAL, turn, a=5, b=0) == []
    loads = {"a": MemberLoad(5, 20_000), "b": MemberLoad(), "c": MemberLoad(2, cached=("earlier",))}
    assert better_places("a", EQUAL, loads, [turn._replace(left_tokens=20_000)])[0] == "c"


def test_clients_take_turns_and_each_keeps_its_order() -> None:
    tickets = [Ticket(client, at) for at, client in enumerate("aaabbc")]
    assert [each.arrived_s for each in in_turn(tickets[::-1], lambda t: t)] == [0, 3, 5, 1, 4, 2]


def test_a_prompt_stays_cached_only_where_its_prefill_has_begun() -> None:
    ledger, digests = Ledger(), ("left", "begun")
    for digest, event in zip(digests, (Admitted(9), PromptProgress(0, 0)), strict=True):
        with ledger.assigned("a", "a", 9, [("model", digest)]) as assignment:
            assignment.take(event)
            assert ledger.cached("model", [digest]).cached == (digest,)
    assert ledger.cached("model", digests).cached == ("begun",)
