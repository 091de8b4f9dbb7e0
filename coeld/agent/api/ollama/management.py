"""Manages models: serves /api/pull, /api/create, /api/copy, /api/delete and the catalogue.

Any client may read the catalogue. Only requests that the gate has not marked as restricted may
change anything.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from msgspec import Struct, structs
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from coeld.agent.api.answering import Answering, body_of
from coeld.agent.api.exchange import json_line
from coeld.agent.api.ollama.modelfile import NO_UPLOADS, read_create
from coeld.agent.api.ollama.models import ModelBody, name_in
from coeld.agent.api.openai.request import read
from coeld.agent.api.server.gate import RESTRICTED
from coeld.agent.api.server.local import local_route
from coeld.agent.api.streaming import ALIVE_S, STREAMED
from coeld.agent.catalogue.alias_rows import alias_rows
from coeld.agent.catalogue.installer import Installation, Installer, run_job
from coeld.agent.catalogue.models import Models
from coeld.agent.support.tasks import wait_at_most
from coeld.errors import BadModelFile, BadRequest, ModelError, UnsupportedModel
from coeld.importing.sources.catalogue import CatalogueEntry, catalogue
from coeld.importing.sources.names import alias_name, installed_name, parse_alias
from coeld.planning.encoder_fit import encoder_fit, free_in_swarm
from coeld.swarm.table.aliases import check_defaults, check_free, check_unaliased, inherited
from coeld.wire.status import DaemonStatus

PROGRESS_S: Final = 0.25
SUCCESS: Final = b'{"status":"success"}\n'
"""Clients that expect a stream need the newline."""


class PullBody(ModelBody):
    stream: bool = True
    background: bool = False
    """Return at once and go on without a listener; /catalogue shows the progress."""


class CopyBody(Struct):
    source: str
    destination: str


class Management:
    """Serves the routes. `status` returns the daemon's /status."""

    def __init__(
        self,
        models: Models,
        installer: Installer,
        answering: Answering,
        status: Callable[[], Awaitable[DaemonStatus]],
    ) -> None:
        self._models, self._installer = models, installer
        self._answering, self._status = answering, status
        self._predicting = asyncio.Lock()
        self._fits: tuple[object, dict[str, Any]] = None, {}
        """Caches the predictions, after the inputs from which they were made."""
        self.routes = [
            Route("/api/pull", self._pull, methods=["POST"]),
            Route("/api/create", self._create, methods=["POST"]),
            Route("/api/blobs/{digest}", _refuse_upload, methods=["POST"]),
            Route("/api/copy", self._copy, methods=["POST"]),
            Route("/api/delete", self._delete, methods=["DELETE"]),
            Route("/catalogue", self._catalogue),
            Route("/catalogue/fits", self._predictions),
            local_route("/copies", self._copies),
        ]

    async def _pull(self, request: Request) -> Response:
        """Clients also pull what is installed, which needs no right unless it is damaged."""
        params = read(await body_of(request), PullBody)
        source = (params.model or params.name).strip()
        await self._models.refresh()
        if (found := self._models.known(source)) and not await self._models.needs_repair(found):
            return Response(SUCCESS, media_type="application/json")
        _require_right(request)
        installation = await self._installer.start(source, params.background)
        if params.background:
            return JSONResponse({"status": "started", "model": installation.name}, 202)
        if params.stream:
            return StreamingResponse(
                self._lines(installation), 200, STREAMED, "application/x-ndjson"
            )
        return await self._answering.while_connected(request, self._outcome(installation))

    async def _outcome(self, installation: Installation) -> Response:
        async with self._installer.listening(installation):
            await installation.ended.wait()
        if isinstance(error := installation.error, UnsupportedModel | BadModelFile):
            raise BadRequest(str(error), "model")
        if error is not None:
            raise error.copy()  # other clients wait for the same installation
        return Response(SUCCESS, media_type="application/json")

    async def _lines(self, installation: Installation) -> AsyncIterator[bytes]:
        """Clients draw a bar for each digest."""
        async with self._installer.listening(installation):
            sent: dict[str, tuple[int, int]] = {}
            quiet_s = ALIVE_S
            ended, waiting, notices_sent = False, "", 0
            while not ended:
                ended = installation.ended.is_set()
                stages = dict(installation.stages)
                news = [_progress(s, *at) for s, at in stages.items() if at != sent.get(s)]
                news += [{"status": notice} for notice in installation.notices[notices_sent:]]
                notices_sent = len(installation.notices)
                status = {"status": installation.waiting or f"pulling {installation.name}"}
                if installation.waiting != waiting or (not news and quiet_s >= ALIVE_S):
                    news.append(status)
                    waiting = installation.waiting
                if news:
                    yield b"".join(map(json_line, news))
                    quiet_s = 0.0
                sent = stages
                quiet_s += PROGRESS_S
                await wait_at_most(installation.ended, PROGRESS_S)
        yield json_line({"error": str(installation.error)}) if installation.error else SUCCESS

    async def _copy(self, request: Request) -> Response:
        """The destination becomes an alias: no file is copied, and the model is opened once."""
        _require_right(request)
        params = read(await body_of(request), CopyBody)
        await self._add_alias(params.destination, params.source, {})
        return Response()

    async def _create(self, request: Request) -> Response:
        """The result is an alias with defaults."""
        _require_right(request)
        params = read_create(await body_of(request))
        await self._add_alias(params.model or params.name, params.source, params.changes())
        ignored = params.ignored()
        if not params.stream:
            return JSONResponse({"status": "success", "x_coeld": {"ignored": ignored}})
        lines = (json_line({"status": f"ignoring {name}: it has no effect"}) for name in ignored)
        return Response(b"".join(lines) + SUCCESS, media_type="application/x-ndjson")

    async def _add_alias(self, text: str, source: str, changes: dict[str, Any]) -> None:
        """The alias inherits the defaults of its source, with these changes."""
        try:
            name, label = parse_alias(text)
        except ModelError as exc:
            raise BadRequest(str(exc), "destination") from exc
        await self._models.refresh()
        if not source or (model := self._models.listed(source)) is None:
            raise self._models.unknown(source)
        target, defaults = inherited(self._models.alias_entries(), alias_name(source), model.name)
        defaults = defaults.updated(changes)
        check_defaults(defaults, model.name, model.kind == "chat")
        if not (changes and name == model.name):
            check_free(name, {one.name for one in self._models.installed()})
        await self._models.set_alias(name, target, defaults, label)

    async def _delete(self, request: Request) -> Response:
        _require_right(request)
        if not (wanted := name_in(await body_of(request))):
            raise BadRequest("model is missing: the name of the model to remove.", "model")
        await self._models.refresh()
        name = alias_name(wanted)
        if name in self._models.aliases():
            await self._models.set_alias(name, "")
        elif found := self._models.listed(wanted):
            check_unaliased(found.name, self._models.alias_entries())
            await self._models.remove(found.name)
        elif name and name in self._models.library.errors:
            self._models.library.delete(name)
        elif not await self._installer.discard(installed_name(wanted) or name):
            raise self._models.unknown(wanted)
        return Response()

    async def _copies(self, body: Any) -> dict[str, Any]:
        """`coeld model rm` asks this before it deletes this device's copy."""
        await self._models.rescan()
        return structs.asdict(await self._models.replication.copies(str(body["model"])))

    async def _catalogue(self, request: Request) -> Response:
        await self._models.refresh()
        entries = {entry.name: entry for entry in catalogue()}
        installed = [
            _about(entries.pop(row.name, None)) | structs.asdict(row)
            for row in self._models.status()
        ]
        available = sorted(entries.values(), key=lambda e: (e.kind, e.installed_bytes))
        latest = self._installer.latest
        return JSONResponse(
            {
                "may_manage": RESTRICTED not in request.scope,
                "installed": installed,
                "aliases": alias_rows(self._models),
                "available": [*map(_about, available)],
                "installation": latest and latest.status(),
            }
        )

    async def _predictions(self, _: Request) -> Response:
        """Predict each model's fit on this swarm. Chat models take seconds, so they are cached."""
        async with self._predicting:
            status = await self._status()
            members = [
                (m.node, m.status, m.memory_budget_bytes, m.kernel_mb_per_s, m.links)
                for m in status.node.members
            ]
            basis = members, self._models.library.listed.models
            if basis != self._fits[0]:
                order = {
                    "op": "predict",
                    "store": str(self._models.library.root),
                    "status": status.to_json(),
                }
                self._fits = basis, await run_job(order)
        chat, sizes = self._fits[1]["fits"], self._fits[1]["encoders"]
        free_bytes = free_in_swarm(status, sizes)
        return JSONResponse({name: encoder_fit(sizes[name], free_bytes) for name in sizes} | chat)


async def _refuse_upload(_: Request) -> Response:
    raise BadRequest(NO_UPLOADS)


def _require_right(request: Request) -> None:
    if RESTRICTED in request.scope:
        raise HTTPException(
            403,
            "models are installed and removed on the device itself, or with a key made for it: "
            "`coeld key add NAME --manage-models`",
        )


def _about(entry: CatalogueEntry | None) -> dict[str, Any]:
    if entry is None:
        return {}
    keys = "name", "description", "licence", "kind", "tested"
    disk_bytes = entry.installed_bytes + entry.vision_bytes + entry.table_bytes
    sizes = {"download_bytes": entry.total_download_bytes, "disk_bytes": disk_bytes}
    return {key: getattr(entry, key) for key in keys} | sizes


def _progress(stage: str, completed: int, total: int) -> dict[str, Any]:
    digest = f"sha256:{hashlib.sha256(stage.encode()).hexdigest()}"
    return {"status": stage, "digest": digest, "total": total, "completed": completed}
