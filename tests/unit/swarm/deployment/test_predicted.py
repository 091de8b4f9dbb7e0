"""What a token should take along present routes, against sums done by hand."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as renewed

from coeld.common.facts import ModelDemand
from coeld.common.ids import ModelHash, NodeId
from coeld.common.records import Record
from coeld.common.routes import Group, RouteTable, Span
from coeld.swarm.deployment.cost import (
    CALL_NS,
    CANDIDATES_BYTES,
    CUT_US,
    LAN,
    PEER_PERCENT,
    SUM_VALUE_BITS,
)
from coeld.swarm.deployment.spans import predicted_token_us

DENSE = ModelDemand(
    ModelHash("5e" * 32), "m", 4, 2, 1_000_000, 0, hidden=250, head_bytes=1_000_000,
    attention_bytes=1_000_000, shards=2,
).carrying()  # fmt: skip
"""Attention: 1 MB a layer; at 1000 MB/s a millisecond, as for a lot and the head."""
A, B = NodeId("a" * 16), NodeId("b" * 16)
PAYLOAD_US = 2 * 250 * 4 // LAN.mb_per_s
REACH_US = LAN.rtt_us + PAYLOAD_US + CALL_NS // 1000 + CUT_US
ASK_US = LAN.rtt_us + CUT_US
"""A leader's request to one other rank, and the reply."""
EXCHANGE_US = LAN.rtt_us / 2 + CUT_US * PEER_PERCENT / 100 + 250 * SUM_VALUE_BITS / 8 / LAN.mb_per_s


def record(node: NodeId) -> Record:
    return Record(node, 1, 1, data_host="h", data_port=9, kernel_mb_per_s=1000)


def table(owner, route: tuple[Span, ...] = ()) -> RouteTable:
    """`owner` says who serves a lot."""
    return RouteTable(DENSE.model, 1, {lot: owner(lot) for lot in DENSE.lots()}, route=route)


def predicted(routes: RouteTable, *records: Record) -> int | None:
    return predicted_token_us(DENSE, routes, A, records or (record(A), record(B)))


def test_alone_a_token_reads_all_weights() -> None:
    assert predicted(table(lambda _: (A,)), record(A)) == 4 * 3000 + 1000


def test_without_a_group_nobody_helps_with_what_is_here() -> None:
    assert predicted(table(lambda _: (B, A))) == 4 * 3000 + 1000


def test_layers_elsewhere_cost_one_call_as_a_span_and_else_two_exchanges_each() -> None:
    some = table(lambda lot: (B,) if lot.layer else (A,))
    assert predicted(some) == pytest.approx(13_000 + 6 * EXCHANGE_US + ASK_US, abs=1)
    assert predicted(replace(some, route=(Span(A, 0, 1), Span(B, 1, 4)))) == 13_000 + REACH_US


def test_a_group_shares_attention_experts_and_head() -> None:
    parts = replace(table(lambda lot: (B,) if lot.expert else (A,)), group=Group((A, B), (1, 1)))
    logits_us = ASK_US + CANDIDATES_BYTES / LAN.mb_per_s
    assert predicted(parts) == pytest.approx(6500 + 8 * EXCHANGE_US + logits_us, abs=1)
    assert predicted(parts, record(A)) is None


def test_who_calls_a_group_computes_the_head_alone() -> None:
    c = NodeId("c" * 16)
    records = [renewed(record(node), joins_groups=True, probed=True) for node in (A, B, c)]
    found = predicted(table(lambda _: (B, c), route=(Span(B, 0, 4),)), *records)
    assert found == pytest.approx(6000 + 8 * EXCHANGE_US + ASK_US + REACH_US + 1000, abs=1)


def test_without_an_owner_who_can_be_called_nothing_is_predicted() -> None:
    here, there = table(lambda _: (A,)), table(lambda _: (B,))
    holes = {lot: nodes for lot, nodes in here.owners.items() if lot.layer}
    assert predicted(replace(here, owners=holes)) is None
    silent = renewed(record(B), data_host="", data_port=0)
    assert predicted(replace(here, route=(Span(A, 0, 1), Span(B, 1, 4))), record(A), silent) is None
    assert predicted(there, record(A)) is None
    assert predicted(there, record(B)) is None
