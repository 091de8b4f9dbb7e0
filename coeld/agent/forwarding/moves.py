"""Decides whether a request that waits at one coordinator moves to another. Pure.

A request waits in its coordinator's queue, where the clients of all entries take turns, and where
it counts as load. That choice is final only once its prefill begins. Until then its entry moves it
to any member that has a free place and would finish it sooner. The time that it has waited counts
against staying, because the answers ahead of it may be far longer than predicted.

Burst replicas finish loading a few seconds apart. So a request passes over a member that is already
busy if the next replica would finish it sooner. Otherwise the first would fill up, and the last
would get nothing.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from coeld.agent.forwarding.choice import Candidate, RequestOutline, finish_times_s, seen_by
from coeld.agent.forwarding.protocol import MemberLoad
from coeld.ids import NodeId
from coeld.swarm.snapshot import Swarm
from coeld.swarm.summary import predict
from coeld.wire.fair_queue import Ticket
from coeld.wire.layout import Layout, alone

T = TypeVar("T")
MOVES_MAX: Final = 4
"""After this many moves a request stays. Other entries may take a free place first, and a member
whose KV cache is full has fewer places than predicted."""


class Waiting(NamedTuple):
    """Describes a request whose prefill has not begun."""

    coordinator: NodeId
    outline: RequestOutline
    left_tokens: int
    """This many tokens of its prompt are not cached there."""
    waited_s: float
    """It has been at this coordinator for this long."""
    moves: int = 0


def in_turn(requests: Iterable[T], ticket: Callable[[T], Ticket]) -> list[T]:
    """Order an entry's requests as they get free places: clients take turns, and each one's
    requests keep their order. Include the running ones, which have used their clients' turns."""
    counts, turns = Counter[str](), {}
    for request in sorted(requests, key=lambda each: ticket(each).arrived_s):
        turns[request] = counts[client := ticket(request).client]
        counts[client] += 1
    return sorted(turns, key=turns.__getitem__)


def on_next_replica_s(swarm: Swarm, layout: Layout, outline: RequestOutline) -> float:
    """Predict how long a request takes on the next burst replica to finish loading, if any."""
    demand = swarm.demand
    loading = [
        (demand.bytes_of(missing) / 1e6 / offer.device.disk_mb_per_s, node)
        for node, offer in swarm.records.items()
        if offer.model.is_burst_replica
        and offer.device.disk_mb_per_s
        and (missing := demand.all_lots & ~swarm.serving(node))
    ]
    if not loading:
        return math.inf
    loading_s, node = min(loading)
    speed = predict(seen_by(swarm, node), layout, alone(node, demand.layers, layout.experts))
    assert speed is not None
    prefill_s = outline.prompt_tokens / speed.prefill_tokens_per_s
    return loading_s + prefill_s + outline.answer_tokens * speed.token_us / 1e6


def better_places(
    me: NodeId,
    speeds: Mapping[NodeId, Candidate],
    loads: Mapping[NodeId, MemberLoad],
    queue: Sequence[Waiting],
    next_replica_s: float = math.inf,
) -> list[NodeId]:
    """Return the members of `loads` that the first request of `queue` should move to, the best
    first. The others in `queue` come after it in turn, and `loads` includes all of them.

    Any free place beats a coordinator that is no longer a candidate, or is missing from `loads`.
    """
    here, outline, left_tokens, waited_s, moves = queue[0]
    if moves >= MOVES_MAX:
        return []
    compared = {
        node: load
        for node, load in loads.items()
        if node != here and node in speeds and load.requests < speeds[node].places
    }
    if not (free := [node for node in compared if not speeds[node].may_overflow(outline)]):
        return []
    cached = {node: outline.cached_tokens(load.cached) for node, load in compared.items()}
    if here in speeds and here in loads:
        behind = [each.left_tokens for each in queue if each.coordinator == here]
        requests, prompt_tokens = loads[here].requests, loads[here].prompt_tokens
        compared[here] = MemberLoad(requests - len(behind), prompt_tokens - sum(behind))
        cached[here] = outline.prompt_tokens - left_tokens
    took_s = finish_times_s(me, speeds, compared, outline, cached)
    staying_s = took_s.get(here, math.inf) + waited_s
    worthy = (node for node in free if not loads[node].requests or took_s[node] < next_replica_s)
    better = (node for node in worthy if took_s[node] < staying_s)
    return sorted(better, key=lambda node: (took_s[node], node))
