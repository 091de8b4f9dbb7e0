"""What Ollama's clients ask before they talk: which models are there, and what they can do."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from msgspec import Struct
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld import __version__
from coeld.agent.api.answering import LATEST, body_of, model_name
from coeld.agent.api.gate import ANONYMOUS
from coeld.agent.api.openai import read
from coeld.agent.engine_client import EngineClient
from coeld.common.errors import UnknownModel

SPOKEN: Final = "0.14.0"
"""The version of Ollama whose protocol this is: clients refuse older ones than they need."""
NEVER: Final = "2300-01-01T00:00:00Z"
"""When the model is let go."""
ANONYMOUS_BODY_BYTES_MAX: Final = 4096
DETAILS: Final = {
    "parent_model": "",
    "format": "coeld",
    "family": "",
    "families": [],
    "parameter_size": "",
    "quantization_level": "",
}


class Named(Struct):
    """A request about a model. `name` is what older clients say."""

    model: str = ""
    name: str = ""


class Models:
    """Requests that the gate marks as anonymous learn only the served model's name, context length
    and capabilities."""

    def __init__(
        self, engine: EngineClient, serving: Callable[[str | None], tuple[str, int]]
    ) -> None:
        """`serving`: name and context of the wanted model. Raises NoModel, UnknownModel."""
        self._engine, self._serving = engine, serving
        self._began = datetime.now(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
        self.routes = [
            Route("/api/tags", self._tags),
            Route("/api/ps", self._running),
            Route("/api/version", self._version),
            Route("/api/show", self._show, methods=["POST"]),
            Route("/api/pull", self._pull, methods=["POST"]),
        ]

    def _models(self, request: Request) -> list[dict[str, Any]]:
        model = self._engine.model
        if model is None:
            return []
        size = model.trunk_bytes + model.layers * model.experts * model.lot_bytes
        names = {"name": model.name + LATEST, "model": model.name + LATEST, "details": DETAILS}
        return [names | _private(request, modified_at=self._began, size=size, digest=model.model)]

    async def _tags(self, request: Request) -> Response:
        return JSONResponse({"models": self._models(request)})

    async def _running(self, request: Request) -> Response:
        context_tokens = (self._engine.serves or ("", 0))[1]
        more = {"expires_at": NEVER, "size_vram": 0, "context_length": context_tokens}
        return JSONResponse({"models": [model | more for model in self._models(request)]})

    async def _show(self, request: Request) -> Response:
        name, context_tokens = await self._wanted(request)
        thinking = ["thinking"] if self._engine.can_think else []
        return JSONResponse(
            {
                "modelfile": "",
                "parameters": f"num_ctx {context_tokens}",
                "template": "",
                "details": DETAILS,
                "model_info": {
                    "general.architecture": "coeld",
                    "general.basename": name,
                    "coeld.context_length": context_tokens,
                },
                "capabilities": ["completion", "tools", *thinking],
                **_private(request, modified_at=self._began),
            }
        )

    async def _pull(self, request: Request) -> Response:
        """Models are installed with `coeld model add`; clients also ask for what is there. Those
        that expect a stream need the newline."""
        await self._wanted(request)
        return Response(b'{"status":"success"}\n', media_type="application/json")

    async def _version(self, request: Request) -> Response:
        return JSONResponse({"version": SPOKEN, **_private(request, coeld=__version__)})

    async def _wanted(self, request: Request) -> tuple[str, int]:
        """Name and context of the model that a body names. Raises CoeldError."""
        if ANONYMOUS not in request.scope:
            return self._serving(_name_in(await body_of(request)))
        name = _name_in(await body_of(request, ANONYMOUS_BODY_BYTES_MAX))
        served = self._engine.serves
        if not served or name != served[0]:  # the usual errors reveal paths and installed models
            raise UnknownModel(f"The model {name!r} is not served here. See /api/tags.")
        return served


def _name_in(body: bytes) -> str:
    named = read(body, Named)
    return model_name(named.model or named.name)


def _private(request: Request, **fields: Any) -> dict[str, Any]:
    return {} if ANONYMOUS in request.scope else fields
