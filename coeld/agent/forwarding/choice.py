"""Predicts which member finishes a request first, by speed, queue and cached prefix. Pure.

Members whose requests take the same route have one *candidate* between them, which every member
derives from the same records. So the requests for a group meet in one scheduler, and share its
batches. Each replica is a candidate of its own. Requests that share a candidate are timed as the
auction times them (coeld.swarm.deployment.price).
"""

import dataclasses
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import accumulate
from typing import Final, NamedTuple

from coeld.agent.forwarding.protocol import MemberLoad
from coeld.ids import NodeId
from coeld.swarm.deployment.bursts import answers_alone, cache_tokens
from coeld.swarm.deployment.fleet import EQUAL_WITHIN
from coeld.swarm.deployment.price import times
from coeld.swarm.snapshot import Swarm
from coeld.swarm.summary import predict, route_model, route_of
from coeld.wire.conversations import digests
from coeld.wire.demand import Installed
from coeld.wire.layout import Layout, StageBlocks, ranks
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import GenerationRequest
from coeld.wire.rollout import RolloutPhase
from coeld.wire.routes import ACTIVE_MAX, active_max

CHARS_PER_TOKEN: Final = 4
"""The entry does not tokenize, because it may be slow or lack the memory."""
ANSWER_TOKENS: Final = 256
"""An answer is assumed to have this length, unless its limit is lower."""
ESTIMATE_MARGIN: Final = 4
"""A request may have so many times its estimated tokens."""
TURNS_MAX: Final = 3
"""The cache is searched for this many of a conversation's earlier prompts."""
FETCH_SHARE: Final = 0.1
FETCH_TOKENS_MIN: Final = 256
"""Fetching tokens from another member's cache takes that share of their prefill, but a prefix of
less than this is computed again."""
FORWARD_S: Final = 0.02
"""Another member must finish so much sooner; anything less is a tie."""
SAME_SPEED: Final = 1.05
"""The coordinators of one route count as equal within this factor, so that noise moves none."""
MEMBERS_MAX: Final = 16
"""Only so many of a route's members are compared: the ranks of its last stage, which divide
the head, its other ranks, and then the fastest others."""


class RequestOutline(NamedTuple):
    """Estimates the size of a request, in tokens."""

    prompt_tokens: int
    answer_tokens: int
    earlier: Mapping[str, int] = {}
    """Maps the digests of the system prompt and of earlier prompts to the tokens that a member has
    cached if it has answered them."""
    digest: str = ""
    """This names the whole prompt."""
    system_digest: str = ""

    @property
    def searched(self) -> tuple[str, ...]:
        return tuple(filter(None, (*self.earlier, self.digest)))

    @property
    def kept(self) -> tuple[str, ...]:
        """Return the digests by which later requests find this one."""
        return tuple(filter(None, (self.system_digest, self.digest)))

    def cached_tokens(self, cached: Collection[str]) -> int:
        if self.digest in cached:
            return self.prompt_tokens
        return max((self.earlier.get(digest, 0) for digest in cached), default=0)


class Candidate(NamedTuple):
    """Predicts the speeds of a member that may coordinate. The first two are a lone request's."""

    token_us: int
    prefill_tokens_per_s: float
    delay_us: Callable[[int], int] = lambda _others: 0
    """It returns what a number of other requests add to each token: by their part of a batch, by
    the prompts of their successors, and by waiting if they outnumber the places."""
    places: int = ACTIVE_MAX
    """The member runs this many requests at once."""
    cache_tokens: int | None = None
    """A request must not be longer, if the layout's context length does not apply there."""

    def may_overflow(self, outline: RequestOutline) -> bool:
        tokens = outline.prompt_tokens + outline.answer_tokens
        return self.cache_tokens is not None and self.cache_tokens < ESTIMATE_MARGIN * tokens


def outline_of(ask: GenerationRequest) -> RequestOutline:
    answer_tokens = ANSWER_TOKENS if ask.max_tokens is None else min(ask.max_tokens, ANSWER_TOKENS)
    if not (messages := ask.messages):
        per_token = CHARS_PER_TOKEN if isinstance(ask.prompt, str) else 1
        return RequestOutline(len(ask.prompt or ()) // per_token, answer_tokens)
    ends, found = [0], []
    with suppress(RecursionError):  # the engine refuses such a request
        sizes = (len(one.content) + len(repr(one.calls)) for one in messages)
        chars = accumulate(sizes, initial=len(repr((ask.tools, ask.documents))))
        ends = [count // CHARS_PER_TOKEN for count in chars][1:]
        found = list(digests(ask)) if ask.cache_prompt else []
    if not found:
        return RequestOutline(ends[-1], answer_tokens)
    answers = [at for at, one in enumerate(messages) if at and one.role == "assistant"]
    earlier = {found[at - 1]: ends[at] for at in answers[-TURNS_MAX:]}
    system_digest = ""
    if first := next((at for at, one in enumerate(messages) if one.role != "system"), 0):
        system_digest = found[first - 1]
        earlier[system_digest] = ends[first - 1]
    return RequestOutline(ends[-1], answer_tokens, earlier, found[-1], system_digest)


def candidates(
    swarm: Swarm, layout: Layout, absent: Collection[NodeId], left_out: Collection[NodeId]
) -> dict[NodeId, Candidate]:
    """Return the best coordinator of each route, with its speeds. Standbys replace the `absent`
    holders. A member that is paused or switching versions coordinates for no other."""
    routes = defaultdict[tuple[StageBlocks, ...], list[Swarm]](list)
    for node, offer in swarm.records.items():
        is_serving = offer.model.versions.phase is RolloutPhase.SERVING
        if is_serving and not offer.device.sparing and node not in left_out:
            view = seen_by(swarm, node)
            routes[route_of(view, layout, absent)].append(view)
    found = _leveled(dict(_best(views, layout, route) for route, views in routes.items() if route))
    for node in filter(partial(answers_alone, swarm), found):
        found[node] = found[node]._replace(cache_tokens=cache_tokens(swarm, node))
    return found


def seen_by(swarm: Swarm, node: NodeId) -> Swarm:
    """Return the swarm with this member in the place of the present device."""
    offer = swarm.records[node]
    others = (each for each in swarm.present if each is not offer)
    return dataclasses.replace(swarm, present=(offer, *others))


def tokens_of(encoder: Installed, texts: Sequence[str], query: str) -> int:
    sizes = (1 + (len(query) + len(text)) // CHARS_PER_TOKEN for text in texts)
    return sum(min(size, encoder.context_tokens or size) for size in sizes)


def encoder_candidates(
    encoder: Installed, records: Sequence[DeviceRecord], left_out: Collection[NodeId]
) -> dict[NodeId, Candidate]:
    """Return the members that have this version. Paused or failing ones are the last resort."""
    version = encoder.name, encoder.release
    holders = [r for r in records if any((m.name, m.release) == version for m in r.installed)]
    able = [each for each in holders if not each.sparing and each.origin not in left_out]
    size_mb = max(1, encoder.disk_bytes) / 1e6
    return _leveled(
        {
            r.origin: Candidate(0, max(1, r.pace.of(r.row_mb_per_s)) / size_mb)
            for r in able or holders
        }
    )


def _best(
    views: Sequence[Swarm], layout: Layout, route: Sequence[StageBlocks]
) -> tuple[NodeId, Candidate]:
    """Each of `views` shows the swarm as one member of the route sees it. They are compared with as
    many requests as the layout was planned for, because the head then slows every batch."""
    holders, last = {node for stage in route for node in ranks(stage)}, ranks(route[-1])

    def promise(view: Swarm) -> tuple[bool, bool, int, NodeId]:
        node = view.me.origin
        return node not in last, node not in holders, -view.me.device.kernel_mb_per_s, node

    compared = {view.me.origin: view for view in sorted(views, key=promise)[:MEMBERS_MAX]}
    steps_ns = {
        node: route_model(view, layout, route).step_ns(route, node, layout.workload.users)
        for node, view in compared.items()
    }
    equal_ns = SAME_SPEED * min(steps_ns.values())
    equal = (node for node, step_ns in steps_ns.items() if step_ns <= equal_ns)
    node = min(equal, key=lambda node: (node not in holders, node))
    return node, _candidate(compared[node], layout, route)


def _candidate(view: Swarm, layout: Layout, route: Sequence[StageBlocks]) -> Candidate:
    """The times of several requests are computed when they are first needed, and then kept."""
    node, device, lone = view.me.origin, view.me.device, predict(view, layout, route)
    assert lone is not None
    model = cache(partial(route_model, view, layout, route))
    request_ns = cache(lambda requests: times(model(), route, node, requests).request_ns)

    def delay_us(others: int) -> int:
        return (request_ns(1 + others) - request_ns(1)) // 1000 if others else 0

    places = active_max(device.requests_max, len(route), device.requests_per_stage) or ACTIVE_MAX
    return Candidate(lone.token_us, lone.prefill_tokens_per_s, delay_us, places)


def _leveled(speeds: Mapping[NodeId, Candidate]) -> dict[NodeId, Candidate]:
    """Give the best speeds to all that come close, because measurements of equal devices differ."""
    best_us = min((each.token_us for each in speeds.values()), default=0)
    best_per_s = max((each.prefill_tokens_per_s for each in speeds.values()), default=0)

    def leveled(own: Candidate) -> Candidate:
        token_us, per_s = own.token_us, own.prefill_tokens_per_s
        return own._replace(
            token_us=best_us if token_us <= EQUAL_WITHIN * best_us else token_us,
            prefill_tokens_per_s=best_per_s if EQUAL_WITHIN * per_s >= best_per_s else per_s,
        )

    return {node: leveled(own) for node, own in speeds.items()}


def _delays_us(
    speeds: Mapping[NodeId, Candidate], loads: Mapping[NodeId, MemberLoad]
) -> dict[NodeId, int]:
    """Return what each member's load adds to a token. Those with equal loads are leveled too."""
    delays = {node: speeds[node].delay_us(load.requests) for node, load in loads.items()}
    best: dict[int, int] = {}
    for node in sorted(delays, key=delays.__getitem__):
        least = best.setdefault(loads[node].requests, delays[node])
        if delays[node] <= EQUAL_WITHIN * least:
            delays[node] = least
    return delays


def finish_times_s(
    me: NodeId,
    speeds: Mapping[NodeId, Candidate],
    loads: Mapping[NodeId, MemberLoad],
    outline: RequestOutline,
    cached: Mapping[NodeId, int],
) -> dict[NodeId, float]:
    """Predict how long the request takes on each member of `loads`. `cached` counts the tokens of
    its prompt that each of them has."""
    anywhere, delays_us = max(cached.values(), default=0), _delays_us(speeds, loads)

    def finish_s(node: NodeId) -> float:
        speed, elsewhere = speeds[node], anywhere - cached[node]
        fetched = min(elsewhere, FETCH_TOKENS_MIN + FETCH_SHARE * elsewhere)
        prompt_tokens = loads[node].prompt_tokens + outline.prompt_tokens - anywhere + fetched
        token_s = (speed.token_us + delays_us[node]) / 1e6
        own_s = prompt_tokens / speed.prefill_tokens_per_s + outline.answer_tokens * token_s
        return own_s if node == me else own_s + FORWARD_S

    return {node: finish_s(node) for node in loads}


def by_finish(
    me: NodeId,
    speeds: Mapping[NodeId, Candidate],
    loads: Mapping[NodeId, MemberLoad],
    outline: RequestOutline,
) -> list[NodeId]:
    """Sort the members of `loads` by when they would finish the request. Those whose memory may be
    too small for it come last."""
    cached = {node: outline.cached_tokens(load.cached) for node, load in loads.items()}
    took_s = finish_times_s(me, speeds, loads, outline, cached)
    return sorted(loads, key=lambda node: (speeds[node].may_overflow(outline), took_s[node], node))
