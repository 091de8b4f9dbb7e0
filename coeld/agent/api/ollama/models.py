"""Answers Ollama's discovery requests: which models there are, and what they can do."""

from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld import __version__
from coeld.agent.api.answering import body_of
from coeld.agent.api.names_in_use import NamesInUse
from coeld.agent.api.ollama.modelfile import (
    CHAT_TEMPLATE,
    INSERT_TEMPLATE,
    modelfile_text,
    parameters_text,
)
from coeld.agent.api.openai.request import read
from coeld.agent.api.server.gate import ANONYMOUS
from coeld.agent.catalogue.models import Models
from coeld.errors import UnknownModel
from coeld.importing.sources.names import LATEST, alias_name
from coeld.wire.defaults import NO_DEFAULTS, PARAMETERS
from coeld.wire.demand import Installed

OLLAMA_VERSION: Final = "0.14.0"
"""The protocol is that of this version of Ollama. Clients refuse a version older than they need."""
NEVER: Final = "2300-01-01T00:00:00Z"
"""This is the expiry of a model that stays open until its memory is needed."""
ANONYMOUS_BODY_BYTES_MAX: Final = 4096


class ModelBody(Struct):
    """Holds a request about a model. Older clients send `name`."""

    model: str = ""
    name: str = ""


class Discovery:
    """Requests that the gate marks as anonymous learn only the models' names, context lengths and
    capabilities."""

    def __init__(self, models: Models, names: NamesInUse) -> None:
        self._models, self._names, self._began = models, names, _timestamp()
        self.routes = [
            Route("/api/tags", self._tags),
            Route("/api/ps", self._running),
            Route("/api/version", self._version),
            Route("/api/show", self._show, methods=["POST"]),
        ]

    def _entry(self, request: Request, model: Installed) -> dict[str, Any]:
        name = model.name if ":" in model.name else model.name + LATEST
        details = _details(request, model, self._context_tokens(model.name, model))
        public: dict[str, Any] = {"name": name, "model": name, "details": details}
        public["capabilities"] = _capabilities(model)
        public["digest"] = sha256(name.encode()).hexdigest()  # `ollama list` crashes without one
        size = model.trunk_bytes + model.lots_bytes or model.disk_bytes
        facts = {"modified_at": self._began, "size": size, "digest": model.release.model}
        return public | _private(request, **facts)

    def _context_tokens(self, name: str, model: Installed) -> int:
        """Return the context length of requests that find `model` by `name`."""
        own_name = self._models.aliases().get(alias_name(model.name), model.name)
        limit = self._models.defaults(name, replace(model, name=own_name)).num_ctx
        tokens = self._models.context_tokens(model)
        return min(tokens, limit or tokens)

    async def _tags(self, request: Request) -> Response:
        await self._models.refresh()
        return JSONResponse({"models": [self._entry(request, m) for m in self._models.listing()]})

    async def _running(self, request: Request) -> Response:
        rows = [self._entry(request, m) | self._lease(m, own) for m, own in self._names.listing()]
        return JSONResponse({"models": rows})

    def _lease(self, model: Installed, own_name: str) -> dict[str, Any]:
        left_s = self._models.expires_in_s(own_name)
        return {
            "expires_at": NEVER if left_s is None else _timestamp(left_s),
            "size_vram": 0,
            "context_length": self._context_tokens(model.name, model),
        }

    async def _show(self, request: Request) -> Response:
        name, model = await self._wanted(request)
        defaults = self._models.defaults(name, model)
        context_tokens = self._context_tokens(name, model)
        if ANONYMOUS in request.scope:
            defaults = NO_DEFAULTS
        texts = {key: value for key, value in defaults.given().items() if key not in PARAMETERS}
        count = {"general.parameter_count": model.parameters} if model.parameters else {}
        vectors = {"coeld.embedding_length": model.dimensions} if model.kind == "embedding" else {}
        return JSONResponse(
            {
                "modelfile": modelfile_text(model.name, defaults),
                "parameters": parameters_text(replace(defaults, num_ctx=context_tokens)),
                **texts,
                "template": _template(model),
                "details": _details(request, model, context_tokens),
                "model_info": {
                    "general.architecture": "coeld",
                    "general.basename": model.name,
                    "coeld.context_length": context_tokens,
                    **vectors,
                    **_private(request, **count),
                },
                "capabilities": _capabilities(model),
                **_private(request, modified_at=self._began, license=model.licence),
            }
        )

    async def _version(self, request: Request) -> Response:
        return JSONResponse({"version": OLLAMA_VERSION, **_private(request, coeld=__version__)})

    async def _wanted(self, request: Request) -> tuple[str, Installed]:
        """Return the name in a body, and its model. Raises CoeldError."""
        if ANONYMOUS not in request.scope:
            name = name_in(await body_of(request))
            return name, await self._models.describe(name)
        name = name_in(await body_of(request, ANONYMOUS_BODY_BYTES_MAX))
        if not name or (model := self._models.listed(name)) is None:  # other errors reveal paths
            raise UnknownModel(f"The model {name!r} is not served here. See /api/tags.")
        return name, model


def _capabilities(model: Installed) -> list[str]:
    if model.kind != "chat":
        return ["embedding" if model.kind == "embedding" else "rerank"]
    optional = {"thinking": model.can_think, "vision": model.can_see, "insert": model.can_insert}
    return ["completion", "tools", *filter(optional.get, optional)]


def _details(request: Request, model: Installed, context_tokens: int) -> dict[str, Any]:
    known = ANONYMOUS not in request.scope and model.parameters
    family = "" if ANONYMOUS in request.scope else model.family
    return {
        "parent_model": "",
        "format": "coeld",
        "family": family,
        "families": [family] if family else [],
        "context_length": context_tokens,
        **_private(request, embedding_length=model.hidden or model.dimensions),
        "parameter_size": _count_text(model.parameters) if known else "",
        "quantization_level": model.quantization if known else "",
    }


def _count_text(count: int) -> str:
    return f"{count / 1e9:.1f}B" if count >= 1e9 else f"{count / 1e6:.2f}M"


def _template(model: Installed) -> str:
    """Return a template in Ollama's syntax that names the inputs which the model takes. Clients
    search it for `.Tools` and `.Suffix`; prompts are rendered with the model's own template."""
    if model.kind != "chat":
        return ""
    return INSERT_TEMPLATE if model.can_insert else CHAT_TEMPLATE


def name_in(body: bytes) -> str:
    named = read(body, ModelBody)
    return named.model or named.name


def _timestamp(from_now_s: float = 0) -> str:
    when = datetime.now(UTC) + timedelta(seconds=from_now_s)
    return when.isoformat(timespec="seconds").replace("+00:00", "Z")


def _private(request: Request, **fields: Any) -> dict[str, Any]:
    return {} if ANONYMOUS in request.scope else fields
