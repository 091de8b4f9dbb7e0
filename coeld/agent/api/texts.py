"""Turns texts into vectors (OpenAI's /v1/embeddings, Ollama's /api/embed) and into tokens
(/tokenize and /detokenize in vLLM's and llama.cpp's formats, and Anthropic's count_tokens).

Vectors come from an embedding model. A chat model that a request names gives the normalized mean of
its last layer, a poor substitute.
"""

import math
from array import array
from base64 import b64encode
from contextlib import aclosing
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct
from starlette.responses import JSONResponse, Response

from coeld.agent.api.alias_defaults import with_defaults
from coeld.agent.api.answering import Answering, RequestContext, for_model
from coeld.agent.api.anthropic import request as anthropic
from coeld.agent.api.encoder_bodies import EncoderBody, Ignored, left_out, read_body
from coeld.agent.api.large_bodies import parse_body
from coeld.agent.api.ollama.chat import Options
from coeld.agent.api.ollama.keep_alive import keep_alive_s
from coeld.agent.api.openai.request import parse, read, typed
from coeld.agent.api.server.body_budget import cost_bytes
from coeld.agent.api.token_lists import TokenList, split_texts
from coeld.agent.catalogue.models import Models
from coeld.agent.engine_link.embedding_client import VALUES_MAX, EncoderRequest
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.errors import BadRequest
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Installed
from coeld.wire.requests import Embedded, GenerationRequest

HOW: Final = {"pooling": "mean", "layer": "last", "normalized": True}
VALUE_BYTES: Final = 64
"""A value of a vector takes this much memory, as a float and as JSON."""
CHAT_DIMENSIONS: Final = 4096
"""Memory is reserved for vectors of this length, since a chat model's is known once it is open."""
NUM_CTX: Final = "options.num_ctx"
TOKEN_CHARS: Final = 64
"""Memory is reserved for tokens of this length; few are longer."""


class EmbedBody(EncoderBody, kw_only=True):
    """Holds a request to /api/embed or /api/embeddings."""

    input: str | list[Any] | None = None
    prompt: str | None = None
    """/api/embeddings uses this name for `input`."""
    dimensions: Annotated[int, Meta(ge=1)] | None = None
    """Vectors are cut to this length and normalized."""
    options: Options | None = None

    def truncates(self, model: Installed) -> bool:
        """As in Ollama, an embedding model does so by default."""
        return bool(model.dimensions) if self.truncate is None else self.truncate

    def limit(self) -> tuple[int, str]:
        """Return the most tokens of a text, or 0 for the model's limit, and the field for that."""
        return max(0, self.options.num_ctx) if self.options else 0, NUM_CTX


class OpenAiEmbedBody(EmbedBody, kw_only=True):
    """Holds a request to /v1/embeddings."""

    encoding_format: Literal["float", "base64"] = "float"
    truncate_prompt_tokens: Annotated[int, Meta(ge=-1)] = 0
    """vLLM's clients ask for truncation to this length, or with -1 to the model's limit."""

    def truncates(self, model: Installed) -> bool:
        return bool(self.truncate or self.truncate_prompt_tokens)

    def limit(self) -> tuple[int, str]:
        if self.truncate_prompt_tokens > 0:
            return self.truncate_prompt_tokens, "truncate_prompt_tokens"
        return super().limit()


class TokenBody(Struct, kw_only=True):
    """Holds a request to /tokenize or /detokenize."""

    model: str | None = None
    prompt: str | None = None
    """vLLM's clients send the text here."""
    content: str | None = None
    """llama.cpp's clients send the text here."""
    messages: list[dict[str, Any]] = []
    """A conversation may be given instead, and is tokenized as the model reads it."""
    add_special_tokens: bool = True
    add_special: bool = False
    parse_special: bool = True
    with_pieces: bool = False
    tokens: list[int] = []


class Texts:
    """Each route stops the engine's work when its client disconnects."""

    def __init__(self, models: Models, queue: RequestQueue, answering: Answering) -> None:
        self._models = models
        self._queue = queue
        self._answering = answering
        self.routes = [
            answering.post("/v1/embeddings", self._openai_embed),
            answering.post("/api/embed", self._ollama_embed),
            answering.post("/api/embeddings", self._ollama_embed),
            answering.post("/tokenize", self._tokenize),
            answering.post("/v1/tokenize", self._tokenize),
            answering.post("/detokenize", self._detokenize),
            answering.post("/v1/messages/count_tokens", self._count_tokens, images=True),
        ]

    async def _embed(
        self, params: EmbedBody, context: RequestContext
    ) -> tuple[Installed, Embedded]:
        model = await self._models.find_for("embedding", params.model)
        texts, keep_s = texts_of(params), keep_alive_s(params.keep_alive)
        if model.dimensions:
            _check_dimensions(params.dimensions, model.dimensions)
        values = min(len(texts) * (model.dimensions or CHAT_DIMENSIONS), VALUES_MAX)
        await context.reserve_answer(VALUE_BYTES * values, True)
        limit, field = params.limit()
        limit = min(limit, model.context_tokens)
        order = EncoderRequest(model.name, texts, params.truncates(model), keep_s, tokens_max=limit)
        self._answering.names.add(params.model, model)
        try:
            found = await self._queue.embed(model, order, context.ticket)
        except BadRequest as exc:
            if exc.param == NUM_CTX != field:  # engines know the limit only by Ollama's name
                raise BadRequest(f"{field} leaves no room for text. Raise it.", field) from exc
            raise
        for at, vector in enumerate(found.vectors):  # in place, to need the memory only once
            found.vectors[at] = _cut(vector, params.dimensions)
        return model, found

    async def _openai_embed(self, body: bytes, context: RequestContext) -> Response:
        params, ignored = await parse_body(len(body), read_body, body, OpenAiEmbedBody)
        model, found = await self._embed(params, context)
        as_text = params.encoding_format == "base64"
        data = [
            {"object": "embedding", "index": index, "embedding": _base64(one) if as_text else one}
            for index, one in enumerate(found.vectors)
        ]
        usage = {"prompt_tokens": found.prompt_tokens, "total_tokens": found.prompt_tokens}
        answer = {"object": "list", "data": data, "model": model.name, "usage": usage}
        return _embedded(answer, model, found, ignored)

    async def _ollama_embed(self, body: bytes, context: RequestContext) -> Response:
        params, ignored = await parse_body(len(body), read_body, body, EmbedBody)
        if not (params.input or params.prompt):  # as in Ollama, this opens or closes the model
            model = await self._models.find_for("embedding", params.model)
            self._answering.names.add(params.model, model)
            await self._queue.keep(model, keep_alive_s(params.keep_alive), context.may_manage)
            key = "embeddings" if params.prompt is None else "embedding"
            return JSONResponse({"model": params.model or model.name, key: []})
        model, found = await self._embed(params, context)
        if params.prompt is not None:
            return _embedded({"embedding": found.vectors[0]}, model, found, ignored)
        count = found.prompt_tokens
        vectors = found.vectors
        for at, vector in enumerate(vectors):  # as in Ollama, whatever the model does
            vectors[at] = _normalized(vector)
        name = params.model or model.name
        answer = {"model": name, "embeddings": vectors, "prompt_eval_count": count}
        return _embedded(answer, model, found, ignored)

    async def _tokenize(self, body: bytes, context: RequestContext) -> Response:
        fields, texts = await parse_body(len(body), split_texts, body)
        params = typed(fields, TokenBody)
        model = await self._models.find_chat(params.model)
        context_tokens = self._models.context_tokens(model)
        defaults = self._models.defaults(params.model, model)
        ask, add_special = await parse_body(
            len(body), _to_tokenize, params, fields, texts, defaults
        )
        if isinstance(ask, GenerationRequest):
            ask = msgspec.structs.replace(ask, tenant=context.tenant)
        tokens, plain = TokenList(), not params.parse_special
        async with (
            self._queue.using(model.name) as client,
            aclosing(client.token_chunks(ask, add_special, plain)) as chunks,
        ):
            async for chunk in chunks:
                tokens.add(chunk)
            if params.with_pieces:
                await tokens.spell(client)
        return tokens.response(context_tokens)

    async def _detokenize(self, body: bytes, context: RequestContext) -> Response:
        params = await parse_body(len(body), read, body, TokenBody)
        model = await self._models.find_chat(params.model)
        await context.reserve_answer(cost_bytes(TOKEN_CHARS * len(params.tokens)), True)
        async with self._queue.using(model.name) as client:
            text = await client.detokenize(params.tokens)
        return _json({"prompt": text, "content": text})

    async def _count_tokens(self, body: bytes, context: RequestContext) -> Response:
        asked = await parse_body(len(body), anthropic.parse, body)
        model = await self._models.find_chat(asked.model)
        ask = for_model(asked, model, self._models, context)[0]
        async with (
            self._queue.using(model.name) as client,
            aclosing(client.token_chunks(ask)) as chunks,
        ):
            return JSONResponse({"input_tokens": sum([len(chunk) async for chunk in chunks])})


def _embedded(
    answer: dict[str, Any], model: Installed, found: Embedded, ignored: Ignored
) -> Response:
    how = {} if model.dimensions else HOW
    return _json(answer | {"x_coeld": how | left_out(found, ignored)})


def _json(value: object) -> Response:
    """Unlike JSONResponse, this makes no intermediate copies of a large answer."""
    return Response(msgspec.json.encode(value), media_type="application/json")


def _to_tokenize(
    params: TokenBody, fields: dict[str, Any], texts: dict[str, msgspec.Raw], defaults: Defaults
) -> tuple[str | msgspec.Raw | GenerationRequest, bool]:
    """Return the text or chat request, and whether to add special tokens. Raises BadRequest."""
    if params.messages:
        return next(with_defaults(parse("chat", fields), defaults)), params.add_special_tokens
    if params.prompt is not None:
        return texts.get("prompt", params.prompt), params.add_special_tokens
    if params.content is not None:
        return texts.get("content", params.content), params.add_special
    raise BadRequest("prompt is missing: the text to tokenize.", "prompt")


def texts_of(params: EmbedBody) -> list[str]:
    """Return the texts to embed. Raises BadRequest."""
    found = params.input if params.prompt is None else params.prompt
    if found is None:
        raise BadRequest("input is missing: a text or a list of texts.", "input")
    texts = [found] if isinstance(found, str) else found
    if not all(isinstance(one, str) for one in texts):
        raise BadRequest(
            "input must be a text or a list of texts. Tokens would be those of another model "
            "(LangChain sends texts with check_embedding_ctx_length=False).",
            "input",
        )
    return texts


def _check_dimensions(wanted: int | None, available: int) -> None:
    if wanted and wanted > available:
        raise BadRequest(f"dimensions must be at most {available} for this model.", "dimensions")


def _cut(vector: list[float], dimensions: int | None) -> list[float]:
    _check_dimensions(dimensions, len(vector))
    return vector if dimensions in (None, len(vector)) else _normalized(vector[:dimensions])


def _normalized(vector: list[float]) -> list[float]:
    length = math.hypot(*vector) or 1.0
    return vector if abs(length - 1) < 1e-4 else [round(value / length, 7) for value in vector]


def _base64(vector: list[float]) -> str:
    """Encode a vector as float32, which openai's client asks for to save half of the bytes."""
    return b64encode(array("f", vector).tobytes()).decode()
