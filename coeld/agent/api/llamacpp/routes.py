"""Serves llama.cpp's /health, /props, /completion, /infill and /apply-template."""

from collections.abc import Callable
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld.agent.api.answering import Answering, RequestContext, for_model
from coeld.agent.api.exchange import Exchange
from coeld.agent.api.failures import as_llamacpp, failure
from coeld.agent.api.large_bodies import parse_body
from coeld.agent.api.llamacpp.answer import NativeCompletion
from coeld.agent.api.llamacpp.combined import CombinedCompletion
from coeld.agent.api.llamacpp.props import Props
from coeld.agent.api.llamacpp.request import parse_completion, parse_infill
from coeld.agent.api.openai.request import json_object, parse
from coeld.agent.catalogue.models import Models
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.errors import Starting

LOADING: Final = "Loading model"
"""llama.cpp's clients look for this text."""
SEE_STATUS: Final = "`coeld status` on the device says what to do."


class NativeApi:
    def __init__(
        self,
        models: Models,
        queue: RequestQueue,
        answering: Answering,
        is_locked_out: Callable[[], bool],
    ) -> None:
        self._models, self._queue, self._is_locked_out = models, queue, is_locked_out
        self._props = Props(models)
        self.routes = [
            Route("/health", self._health),
            Route("/v1/health", self._health),
            Route("/props", self._describe),
            answering.at("/completion", _completion),
            answering.at("/completions", CombinedCompletion),
            answering.at("/infill", _infill),
            answering.post("/apply-template", self._apply_template, images=True),
        ]

    async def _health(self, _: Request) -> Response:
        if self._models.is_ready and not self._is_locked_out():
            return JSONResponse({"status": "ok"})
        return as_llamacpp(failure(Starting(self._why_not_ready())))

    def _why_not_ready(self) -> str:
        """Anyone may ask, so this names no model, device or path."""
        if self._is_locked_out():
            return f"This device is locked out of its swarm. {SEE_STATUS}"
        obstacle = self._models.obstacle
        return f"{obstacle} {SEE_STATUS}" if obstacle else LOADING

    async def _describe(self, request: Request) -> Response:
        return JSONResponse(await self._props.of(request.query_params.get("model")))

    async def _apply_template(self, body: bytes, context: RequestContext) -> Response:
        """As in llama.cpp, a final assistant message is continued unless the request says how the
        prompt ends."""
        fields = await parse_body(len(body), json_object, body)
        opens: Any = fields.get("add_generation_prompt")
        messages = fields.get("messages")
        last = messages[-1] if isinstance(messages, list) and messages else None
        is_prefilled = isinstance(last, dict) and last.get("role") == "assistant"
        if is_prefilled and opens is None and fields.get("continue_final_message") is None:
            fields["continue_final_message"] = True
        if opens is False:
            del fields["add_generation_prompt"]
        asked = await parse_body(len(body), parse, "chat", fields)
        asked = asked.amended(add_generation_prompt=opens is not False)
        asked = asked.overriding(continue_final_message=opens is False)
        model = await self._models.find_chat(asked.model)
        ask = for_model(asked, model, self._models, context)[0]
        async with self._queue.using(model.name) as client:
            return JSONResponse({"prompt": await client.prompt_text(ask)})


def _completion(body: bytes) -> Exchange:
    return NativeCompletion(*parse_completion(json_object(body)))


def _infill(body: bytes) -> Exchange:
    return NativeCompletion(*parse_infill(json_object(body)))
