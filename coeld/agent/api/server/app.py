"""Routes HTTP requests to each protocol, and serves the models, the keys, /status and /healthz."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld.agent.api import rerank, texts
from coeld.agent.api.answering import Answering, body_of
from coeld.agent.api.anthropic.answer import Messages
from coeld.agent.api.failures import failure, for_path, plain
from coeld.agent.api.llamacpp.routes import NativeApi
from coeld.agent.api.monitoring import metrics
from coeld.agent.api.ollama import chat as ollama
from coeld.agent.api.ollama import models as ollama_models
from coeld.agent.api.ollama.management import Management
from coeld.agent.api.openai.answer import Completions
from coeld.agent.api.openai.request import read
from coeld.agent.api.server import markdown, page
from coeld.agent.api.server.capacity import RequestLimit
from coeld.agent.api.server.formula import serve_formula
from coeld.agent.api.server.gate import Gate
from coeld.agent.api.server.keys import KeyRight, Keys
from coeld.agent.api.server.pairing import serve_pairing
from coeld.agent.api.server.sockets import entrance
from coeld.agent.api.stored_responses import StoredResponses
from coeld.agent.catalogue.installer import Installer
from coeld.agent.catalogue.models import Models, model_name
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.agent.support.account_check import AccountCheck
from coeld.diagnosis.checks import checks
from coeld.errors import CoeldError, Overloaded
from coeld.wire.demand import Installed
from coeld.wire.ipc.failure import NO_MEMORY
from coeld.wire.status import DaemonStatus

FIRST_SCAN_S: Final = 1.0
"""/status waits this long for the store to be listed after a start."""

log = logging.getLogger(__name__)


class KeyChange(msgspec.Struct):
    add: str | None = None
    manage_models: bool = False
    owner: bool = False
    remove: str = ""

    @property
    def right(self) -> KeyRight:
        if self.owner:
            return KeyRight.OWNER
        return KeyRight.MANAGE_MODELS if self.manage_models else KeyRight.ASK


class HttpApi:
    """Builds the ASGI application, `app`."""

    def __init__(
        self,
        models: Models,
        queue: RequestQueue,
        installer: Installer,
        status: Callable[..., Awaitable[DaemonStatus]],
        origins: Sequence[str],
        keys: Keys,
        accounts: AccountCheck,
        responses: StoredResponses,
        member_urls: Callable[[], Iterable[str | None]],
        more: Sequence[Route] = (),
    ) -> None:
        """`status` returns all of /status but the API's counters and the advice. `origins` is
        api.origins, `member_urls` lists the members' APIs, and `more` has further routes."""
        self._models, self._daemon_status = models, status
        self._keys = keys
        self._has_scanned = False
        self._started_s = int(time.time())
        self._answering = Answering(models, queue)
        text_api = texts.Texts(models, queue, self._answering)
        llamacpp = NativeApi(models, queue, self._answering, lambda: bool(keys.lockout))
        app = Starlette(
            routes=[
                *page.routes(origins, member_urls),
                Route("/metrics", self._metrics),
                Route("/v1/models", self._list),
                Route("/v1/models/{name:path}", self._model),
                self._answering.at("/v1/chat/completions", partial(Completions, "chat")),
                self._answering.at("/v1/completions", partial(Completions, "text")),
                *responses.routes(self._answering),
                self._answering.at("/v1/messages", Messages),
                self._answering.at("/api/chat", ollama.OllamaChat),
                self._answering.at("/api/generate", ollama.OllamaGenerate),
                *ollama_models.Discovery(models, self._answering.names).routes,
                *Management(models, installer, self._answering, status).routes,
                *llamacpp.routes,
                *text_api.routes,
                *rerank.routes(models, queue, self._answering),
                Route("/status", self._status),
                Route("/healthz", self._healthz),
                Route("/keys", self._key_names),
                Route("/keys", self._change_keys, methods=["POST"]),
                Route("/pair", partial(serve_pairing, keys), methods=["POST"]),
                Route("/formula", serve_formula, methods=["POST"]),
                markdown.route(),
                *more,
            ],
            exception_handlers={
                HTTPException: self._http_error,
                ClientDisconnect: self._left,
                CoeldError: self._failed,
                MemoryError: self._out_of_memory,
                Exception: self._bug,
            },
        )
        limited = RequestLimit(app, self._refuse)
        self.app = entrance(limited, Gate(limited, origins, keys, accounts))

    # Endpoints

    async def _list(self, _: Request) -> Response:
        await self._models.refresh()
        cards = [*map(self._card, self._models.listing())]
        return JSONResponse({"object": "list", "data": cards, "has_more": False})

    async def _model(self, request: Request) -> Response:
        return JSONResponse(self._card(await self._models.describe(request.path_params["name"])))

    def _card(self, model: Installed) -> dict[str, Any]:
        """OpenAI's and Anthropic's clients use the same route."""
        context_tokens = self._models.context_tokens(model)
        return {
            "id": model.name,
            "object": "model",
            "created": self._started_s,
            "owned_by": "coeld",
            "context_window": context_tokens,
            "meta": {  # as in llama.cpp
                "n_ctx": context_tokens,
                "n_ctx_train": model.context_tokens,
                "n_embd": model.hidden or model.dimensions,
                "n_params": model.parameters,
                "size": model.disk_bytes,
            },
            "type": "model",
            "display_name": model.name,
            "created_at": datetime.fromtimestamp(self._started_s, UTC).isoformat(),
            "lifecycle": "active",
            "max_input_tokens": context_tokens,
            "architecture": {"input_modalities": ["text", "image"] if model.can_see else ["text"]},
            "x_coeld": {
                "kind": model.kind,
                "state": self._models.state(model.name),
                "reasoning_switch": model.can_think and model.can_switch_thinking,
            },
        }

    async def _metrics(self, _: Request) -> Response:
        text = metrics.exposition(await self._full_status()) + metrics.histograms()
        return Response(text, headers={"Content-Type": metrics.CONTENT_TYPE})

    async def _status(self, request: Request) -> Response:
        status = await self._full_status(model_name(request.query_params.get("model", "")))
        return JSONResponse(status.to_json())

    async def _full_status(self, model: str = "") -> DaemonStatus:
        """Return all of /status, with `advice` on what is wrong and what to do."""
        if not self._has_scanned:  # commands that follow a start expect the installed models
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIRST_SCAN_S):
                    await self._models.refresh()
            self._has_scanned = True
        status = await self._daemon_status(model)
        status.advice = [check for check in checks(status) if check.advice]
        status.api = dict(self._answering.counters)
        return status

    async def _healthz(self, _: Request) -> Response:
        """Answer 200 unless this device is out of its swarm. /status shows whether it can
        generate."""
        health = {"ok": True, "model": self._models.shown.serves is not None}
        if why := self._keys.lockout:
            error = {"message": why, "type": "server_error", "code": "locked_out"}
            return JSONResponse(health | {"ok": False, "error": error}, 503)
        return JSONResponse(health)

    async def _key_names(self, _: Request) -> Response:
        keys = self._keys
        return JSONResponse(
            {
                "names": keys.names,
                "manage_models": keys.managers,
                "owner": keys.owners,
                "local": keys.local,
                "elsewhere": [{"name": name, "device": on} for name, on in keys.elsewhere],
            }
        )

    async def _change_keys(self, request: Request) -> Response:
        """{"add": name, "manage_models": false, "owner": false} answers with the key,
        {"remove": name} with the members that it has `missed`, if any."""
        wanted = read(await body_of(request), KeyChange)
        if wanted.add is not None:
            return JSONResponse({"key": await self._keys.add(wanted.add, wanted.right)})
        missed = await self._keys.remove(wanted.remove)
        return JSONResponse({"missed": missed} if missed else {})

    # Errors

    async def _failed(self, request: Request, exc: Exception) -> Response:
        assert isinstance(exc, CoeldError)
        return self._refuse(request, failure(exc))

    async def _out_of_memory(self, request: Request, _: Exception) -> Response:
        return self._refuse(request, failure(Overloaded(NO_MEMORY)))

    async def _http_error(self, request: Request, exc: Exception) -> Response:
        assert isinstance(exc, HTTPException)
        text = f"{request.method} {request.url.path}: {exc.detail}."
        if exc.detail in ("Not Found", "Method Not Allowed"):  # from the router
            text += " coeld does not serve this route; docs/api.md lists those that it does."
        found = plain(exc.status_code, text, "invalid_request_error")
        found.headers.update(exc.headers or {})
        return self._refuse(request, found)

    async def _left(self, _: Request, __: Exception) -> Response:
        return self._answering.left()

    async def _bug(self, request: Request, exc: Exception) -> Response:
        log.error("a bug in coeld: %s %s", request.method, request.url.path, exc_info=exc)
        text = "Something went wrong inside coeld; its log says more. Please report it."
        return self._refuse(request, plain(500, text, "server_error"))

    def _refuse(self, request: Request, found: JSONResponse) -> Response:
        """Count the error, and convert it to the form that the client reads."""
        self._answering.counters[f"refused_{found.status_code}"] += 1
        return for_path(request.scope["path"], found)
