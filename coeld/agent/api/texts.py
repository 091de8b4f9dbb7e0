"""Texts as vectors (OpenAI's /v1/embeddings, Ollama's /api/embed) and as tokens (/tokenize and
/detokenize in vLLM's and llama.cpp's formats, and Anthropic's count_tokens).

Vectors come from an embedding model. A chat model gives the normalized mean of its last layer, a
poor substitute.
"""

import math
from array import array
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct
from starlette.responses import JSONResponse, Response

from coeld.agent.api import anthropic
from coeld.agent.api.answering import Answering
from coeld.agent.api.keep_alive import keep_alive_s
from coeld.agent.api.openai import json_object, parse, read, typed
from coeld.agent.embeddings import PATH, Order
from coeld.agent.model_client import ModelClient
from coeld.agent.models import Models
from coeld.common.asking import Ask, Embedded
from coeld.common.demand import Installed
from coeld.common.errors import BadRequest

HOW: Final = {"pooling": "mean", "layer": "last", "normalized": True}


class EmbedBody(Struct, kw_only=True):
    """Of /v1/embeddings, /api/embed and /api/embeddings."""

    model: str | None = None
    input: str | list[Any] = []
    prompt: str | None = None
    """What /api/embeddings calls it."""
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: int | None = None
    truncate: bool | None = None
    """None: an embedding model truncates, a chat model does not."""
    keep_alive: float | str | None = None


class TokenBody(Struct, kw_only=True):
    """Of /tokenize and /detokenize."""

    model: str | None = None
    prompt: str | None = None
    """The text, for vLLM's clients."""
    content: str | None = None
    """The same, for llama.cpp's."""
    messages: list[dict[str, Any]] = []
    """A conversation instead, as the model reads it."""
    add_special_tokens: bool = True
    add_special: bool = False
    tokens: list[int] = []


class Texts:
    """Each route stops the engine's work when its client disconnects."""

    def __init__(self, models: Models, answering: Answering) -> None:
        self._models = models
        self.routes = [
            answering.post("/v1/embeddings", self._openai_embed),
            answering.post("/api/embed", self._ollama_embed),
            answering.post("/api/embeddings", self._ollama_embed),
            answering.post("/tokenize", self._tokenize),
            answering.post("/v1/tokenize", self._tokenize),
            answering.post("/detokenize", self._detokenize),
            answering.post("/v1/messages/count_tokens", self._count_tokens),
        ]
        self.for_devices = answering.post(PATH, self._forwarded, "PUT")
        """For the port at which weights are served. No web page can send a PUT there."""

    async def _forwarded(self, body: bytes) -> Response:
        return Response(await self._models.embeddings.serve(body))

    async def _embed(self, said: EmbedBody) -> tuple[Installed, Embedded]:
        model, keep_s = await self._models.find(said.model), keep_alive_s(said.keep_alive)
        if model.dimensions:
            texts = texts_of(said, model.dimensions)
            order = Order(model.name, texts, said.truncate is not False, keep_s)
            return model, await self._models.embeddings.embed(model, order)
        texts = texts_of(said)
        async with self._models.using(model.name, keep_s) as client:
            return model, await client.embed(texts, bool(said.truncate))

    @asynccontextmanager
    async def _tokenizer(self, wanted: str | None) -> AsyncIterator[ModelClient]:
        model = await self._models.find_chat(wanted)
        async with self._models.using(model.name) as client:
            yield client

    async def _openai_embed(self, body: bytes) -> Response:
        said = read(body, EmbedBody)
        model, found = await self._embed(said)
        form = _base64 if said.encoding_format == "base64" else list
        data = [
            {"object": "embedding", "index": index, "embedding": form(vector)}
            for index, vector in enumerate(found.vectors)
        ]
        usage = {"prompt_tokens": found.prompt_tokens, "total_tokens": found.prompt_tokens}
        return _embedded(model, found, object="list", data=data, model=model.name, usage=usage)

    async def _ollama_embed(self, body: bytes) -> Response:
        said = read(body, EmbedBody)
        if said.keep_alive is not None and not (said.input or said.prompt):  # to open or close it
            await self._models.keep(
                await self._models.find(said.model), keep_alive_s(said.keep_alive)
            )
            return JSONResponse({"model": said.model, "embeddings": []})
        model, found = await self._embed(said)
        if said.prompt is not None:
            return _embedded(model, found, embedding=found.vectors[0])
        count = found.prompt_tokens
        vectors = [*map(_normalized, found.vectors)]
        return _embedded(
            model, found, model=said.model, embeddings=vectors, prompt_eval_count=count
        )

    async def _tokenize(self, body: bytes) -> Response:
        """Encodes each chunk on arrival: a token takes 40 bytes in a list and 6 as JSON."""
        fields = json_object(body)
        said = typed(fields, TokenBody)
        context_tokens = self._models.context_tokens(await self._models.find(said.model))
        text = _to_tokenize(said, fields)
        encoded, count = bytearray(b'{"tokens":['), 0
        async with (
            self._tokenizer(said.model) as client,
            aclosing(client.token_chunks(*text)) as chunks,
        ):
            async for chunk in chunks:
                encoded += (b"," if count else b"") + msgspec.json.encode(chunk)[1:-1]
                count += len(chunk)
        encoded += b'],"count":%d,"max_model_len":%d}' % (count, context_tokens)
        return Response(memoryview(encoded), media_type="application/json")

    async def _detokenize(self, body: bytes) -> Response:
        said = read(body, TokenBody)
        async with self._tokenizer(said.model) as client:
            text = await client.detokenize(said.tokens)
        return JSONResponse({"prompt": text, "content": text})

    async def _count_tokens(self, body: bytes) -> Response:
        asked = anthropic.parse(body)
        async with (
            self._tokenizer(asked.model) as client,
            aclosing(client.token_chunks(asked.asks[0])) as chunks,
        ):
            return JSONResponse({"input_tokens": sum([len(chunk) async for chunk in chunks])})


def _embedded(model: Installed, found: Embedded, /, **fields: Any) -> Response:
    how = {} if model.dimensions else HOW
    return JSONResponse(fields | {"x_coeld": how | {"truncated": found.truncated}})


def _to_tokenize(said: TokenBody, fields: dict[str, Any]) -> tuple[str | Ask, bool]:
    """The text or chat request, and whether to add special tokens. Raises BadRequest."""
    if said.messages:
        return parse("chat", fields).asks[0], said.add_special_tokens
    if said.prompt is not None:
        return said.prompt, said.add_special_tokens
    if said.content is not None:
        return said.content, said.add_special
    raise BadRequest("prompt is missing: the text to tokenize.", "prompt")


def texts_of(said: EmbedBody, dimensions: int | None = None) -> list[str]:
    """What is to become vectors. Raises BadRequest."""
    if said.dimensions not in (None, dimensions):
        raise BadRequest("dimensions is not supported here: leave it out.", "dimensions")
    found = said.input if said.prompt is None else said.prompt
    texts = [found] if isinstance(found, str) else found
    if not texts or not all(isinstance(one, str) for one in texts):
        raise BadRequest(
            "input must be a text or a list of texts. Tokens would be those of another model "
            "(LangChain sends texts with check_embedding_ctx_length=False).",
            "input",
        )
    return texts


def _normalized(vector: list[float]) -> list[float]:
    """/api/embed returns vectors of length 1, as in Ollama, also where the model does not."""
    length = math.hypot(*vector) or 1.0
    return vector if abs(length - 1) < 1e-4 else [round(value / length, 7) for value in vector]


def _base64(vector: list[float]) -> str:
    """As float32: openai's client asks for it, to save half of the bytes."""
    return b64encode(array("f", vector).tobytes()).decode()
