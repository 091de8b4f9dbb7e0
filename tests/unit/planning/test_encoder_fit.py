"""Embedding models and rerankers fit by the free memory of one device."""

from coeld.planning.encoder_fit import encoder_fit, free_here, free_in_swarm
from coeld.sizing.facts import ENGINE_BYTES, WORKER_BYTES
from tests.harness.swarm_status import typed

MB = 10**6
SIZES = {"bert": 500 * MB}


def status(free_mb: int, state: str = "closed", **other: object):
    me = {"node": "a" * 16, "status": "alive", "memory_budget_bytes": 9000 * MB}
    members = [me, {"node": "b" * 16, "status": "alive"} | other]
    model = {"trunk_bytes": 100 * MB, "lot_bytes": 10 * MB, "narrow_lot_bytes": 5 * MB}
    return typed(
        {
            "node": {"me": me["node"], "members": members, "model": model},
            "models": [{"name": "bert", "state": state}],
            "sensors": {"memory": {"available_bytes": free_mb * MB}},
        }
    )


def test_the_free_memory_must_hold_the_model_and_its_worker() -> None:
    found = encoder_fit(SIZES["bert"], free_here(status(400), SIZES))
    assert (found["fits"], found["missing_bytes"]) == (False, 100 * MB + WORKER_BYTES)


def test_a_model_that_is_open_fits_although_it_has_taken_the_free_memory() -> None:
    assert encoder_fit(SIZES["bert"], free_here(status(0, "open"), SIZES))["fits"]


def test_another_member_offers_what_its_chat_model_leaves_while_it_is_alive() -> None:
    other = {"memory_budget_bytes": 1000 * MB, "spare_bytes": 300 * MB, "serving": 50, "narrow": 20}
    assert free_in_swarm(status(10, **other), SIZES) == 800 * MB - ENGINE_BYTES
    assert free_in_swarm(status(10, **other, status="dead"), SIZES) == 10 * MB
