"""Serves /bench to `coeld bench --swarm`, on the unix socket only.

A POST runs one measured answer, which may be a drill. A GET describes all present devices, each of
which this one asks on the port for weights.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from coeld.agent.api.answering import body_of, context_of, disconnect
from coeld.agent.api.openai.request import read
from coeld.agent.api.server.sockets import Caller, caller_of
from coeld.agent.catalogue.models import Models
from coeld.agent.forwarding.serving_view import ServingView, own_view
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.agent.support.http_client import HttpConnection, HttpPeer
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import run_until
from coeld.errors import BadRequest, FetchFailed
from coeld.ids import NodeId
from coeld.swarm.deployment.chunks import chunk_gain
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import fleet_of
from coeld.swarm.snapshot import Swarm
from coeld.swarm.summary import route_of
from coeld.wire import bench
from coeld.wire.bench import BenchAnswer, BenchRequest, DeviceFacts, PredictedSpeeds
from coeld.wire.fair_queue import Ticket
from coeld.wire.layout import StageBlocks, alone, ranks
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import USUAL_SAMPLING, Done, GenerationRequest, TextDelta
from coeld.wire.status_node import StageStatus

FACTS_S: Final = 15.0
"""A member that takes longer to describe itself is left out."""
FACTS_BYTES_MAX: Final = 1 << 14


class Bench:
    """Add `routes` to the API, and `for_devices` to the port for weights."""

    def __init__(
        self,
        models: Models,
        queue: RequestQueue,
        node: NodeWatch,
        peer: Callable[[DeviceRecord], HttpPeer],
        facts: Callable[[str], Awaitable[DeviceFacts]],
    ) -> None:
        """`facts` describes this device, with the back end of the named model."""
        self._models, self._queue, self._node = models, queue, node
        self._peer, self._facts = peer, facts
        self.routes = [
            Route(bench.PATH, self._devices),
            Route(bench.PATH, self._post, methods=["POST"]),
        ]
        self.for_devices = Route(bench.PATH, self._describe, methods=["PUT"])

    async def _devices(self, request: Request) -> Response:
        """A member on an earlier release is missing from the answer."""
        _require_socket(request)
        model, devices = request.query_params.get("model", ""), self._node.view.devices
        found = {devices.me.origin: await self._facts(model)}

        async def ask(member: DeviceRecord) -> None:
            with (
                contextlib.suppress(OSError, FetchFailed, msgspec.DecodeError),
                contextlib.closing(HttpConnection(self._peer(member))) as connection,
            ):
                async with asyncio.timeout(FACTS_S):
                    await connection.request(bench.PATH, FACTS_BYTES_MAX, body=model.encode())
                    data = await connection.read()
                found[member.origin] = msgspec.json.decode(data, type=DeviceFacts)

        async with asyncio.TaskGroup() as group:
            for member in devices.others:
                group.create_task(ask(member), name="member-facts")
        return _json(found)

    async def _describe(self, request: Request) -> Response:
        model = await body_of(request, FACTS_BYTES_MAX)
        return _json(await self._facts(model.decode(errors="replace")))

    async def _post(self, request: Request) -> Response:
        _require_socket(request)
        wanted = read(await body_of(request), BenchRequest)
        if wanted.is_scored and wanted.tokens > bench.SCORED_TOKENS_MAX:
            raise BadRequest(f"tokens: at most {bench.SCORED_TOKENS_MAX} are scored.", "tokens")
        work = self._answer(wanted, context_of(request).ticket)
        return _json(await run_until(disconnect(request), work))

    async def _answer(self, wanted: BenchRequest, ticket: Ticket) -> BenchAnswer:
        """Raises CoeldError."""
        name = (await self._models.find_chat(wanted.model)).name
        tokens: list[int] = []
        logprobs: list[list[tuple[int, float]]] = []
        events = self._queue.generate(name, (_generation(wanted, ticket),))
        async with contextlib.aclosing(events):
            async for event in events:
                if isinstance(event, TextDelta):
                    tokens += event.tokens
                    logprobs += (
                        [(t.id, t.logprob or 0) for t in one.top] for one in event.logprobs
                    )
                elif isinstance(event, Done):
                    done = event
        devices, client = self._node.view.devices, self._models.client(name)
        me, nodes = devices.me.origin, (each.origin for each in devices.present)
        coordinator = next((n for n in nodes if devices.name_of(n) == done.coordinator), me)
        view = own_view(self._node.view.slots[client.index]) if client else None
        route, predicted = _running(view, coordinator, wanted)
        return BenchAnswer(
            model=name,
            tokens=tokens,
            logprobs=logprobs,
            done=done,
            coordinator=coordinator,
            stages=[StageStatus(each[0].first, each[0].stop, ranks(each)) for each in route],
            predicted=predicted,
            predicted_alone=_alone(view, wanted),
        )


def _require_socket(request: Request) -> None:
    if caller_of(request.scope) is not Caller.SOCKET:
        raise HTTPException(403, "only `coeld bench --swarm` on the device itself may ask for this")


def _json(value: object) -> Response:
    return Response(msgspec.json.encode(value), media_type="application/json")


def _generation(wanted: BenchRequest, ticket: Ticket) -> GenerationRequest:
    sampling: dict[str, Any] = dict(USUAL_SAMPLING) if wanted.is_sampled else {"temperature": 0.0}
    return GenerationRequest(
        prompt=wanted.prompt,
        max_tokens=wanted.tokens,
        ignore_eos=True,
        cache_prompt=False,
        return_tokens=True,
        logprobs=bench.ALTERNATIVES if wanted.is_scored else None,
        kl_budget=wanted.kl_budget,
        dictated=wanted.dictated,
        drill=wanted.drill,
        ticket=ticket,
        seed=0,
        repetition_penalty=1.0,
        **sampling,
    )


def _running(
    view: ServingView | None, coordinator: NodeId, wanted: BenchRequest
) -> tuple[tuple[StageBlocks, ...], PredictedSpeeds | None]:
    """Return the coordinator's route and its predicted speeds, unless the layout has just gone."""
    if view is None or coordinator not in view.swarm.records:
        return (), None
    present = sorted(view.swarm.present, key=lambda offer: offer.origin != coordinator)
    swarm = dataclasses.replace(view.swarm, present=tuple(present))
    if not (route := route_of(swarm, view.layout, view.absent)):
        return (), None
    offloading = view.layout.offloading or bool(view.absent and not view.layout.requantized)
    return route, _speeds(swarm, route, offloading, wanted)


def _alone(view: ServingView | None, wanted: BenchRequest) -> PredictedSpeeds | None:
    if view is None or (me := view.swarm.me.origin) not in view.swarm.records:
        return None
    route = alone(me, view.swarm.demand.layers, view.layout.experts)
    return _speeds(view.swarm, route, False, wanted)


def _speeds(
    swarm: Swarm, route: tuple[StageBlocks, ...], offloading: bool, wanted: BenchRequest
) -> PredictedSpeeds:
    """`swarm` is as the coordinator sees it."""
    coordinator, tokens = swarm.me.origin, len(wanted.prompt)
    nodes = {coordinator, *(node for stage in route for node in ranks(stage))}
    fleet = fleet_of(swarm.demand, [swarm.records[node] for node in nodes])
    model = CostModel(fleet, offloading, tokens + wanted.tokens // 2)
    gain = 1.0 if offloading else chunk_gain(fleet, route, coordinator, tokens)
    prompt_ns = model.prompt_ns(route, coordinator, tokens) / gain
    return PredictedSpeeds(1e9 * tokens / prompt_ns, 1e9 / sum(model.token(route, coordinator)))
