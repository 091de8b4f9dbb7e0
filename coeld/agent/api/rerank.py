"""Serves /v1/rerank, which orders documents by their relevance to a query, with a cross-encoder.

The format is Jina's and Cohere's, or with `texts` that of Text Embeddings Inference. llama.cpp
serves the same two.
"""

import math
from functools import partial
from typing import Annotated, Any, Final

from msgspec import Meta, Struct
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld.agent.api.answering import Answering, RequestContext
from coeld.agent.api.encoder_bodies import EncoderBody, left_out, read_body
from coeld.agent.api.large_bodies import parse_body
from coeld.agent.api.ollama.keep_alive import keep_alive_s
from coeld.agent.catalogue.models import Models
from coeld.agent.engine_link.embedding_client import EncoderRequest
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.errors import BadRequest

PATHS: Final = "/v1/rerank", "/v2/rerank", "/rerank", "/v1/reranking", "/reranking"


class RerankDocument(Struct):
    text: str


class RerankBody(EncoderBody, kw_only=True):
    query: str
    documents: list[str | RerankDocument] | None = None
    texts: list[str] | None = None
    top_n: Annotated[int, Meta(ge=0)] | None = None
    """0 means all, as in vLLM."""
    return_documents: bool | None = None
    """None means yes."""
    return_text: bool = False
    """Does for `texts` what `return_documents` does for `documents`."""
    raw_scores: bool = False
    """Return logits, not their sigmoid."""


def routes(models: Models, queue: RequestQueue, answering: Answering) -> list[Route]:
    return [answering.post(path, partial(_rerank, models, queue)) for path in PATHS]


async def _rerank(
    models: Models, queue: RequestQueue, body: bytes, context: RequestContext
) -> Response:
    params, ignored = await parse_body(len(body), read_body, body, RerankBody)
    texts = _texts(params)
    model = await models.find_for("reranker", params.model)
    keep_s = keep_alive_s(params.keep_alive)
    order = EncoderRequest(model.name, texts, bool(params.truncate), keep_s, params.query)
    found = await queue.embed(model, order, context.ticket)
    ranked = _ranked([logit for (logit,) in found.vectors], params)
    if params.documents is None:
        rows = [{"index": i, "score": score} for i, score in ranked.items()]
        return JSONResponse(_with(rows, "text", texts) if params.return_text else rows)
    rows = [{"index": i, "relevance_score": score} for i, score in ranked.items()]
    if params.return_documents is not False:
        rows = _with(rows, "document", [{"text": text} for text in texts])
    usage = {"prompt_tokens": found.prompt_tokens, "total_tokens": found.prompt_tokens}
    head = {"model": model.name, "object": "list", "usage": usage}
    return JSONResponse(head | {"results": rows, "x_coeld": left_out(found, ignored)})


def _texts(params: RerankBody) -> list[str]:
    documents = params.texts if params.documents is None else params.documents
    if documents is None:
        raise BadRequest("documents is missing: the texts to rank.", "documents")
    return [one if isinstance(one, str) else one.text for one in documents]


def _ranked(logits: list[float], params: RerankBody) -> dict[int, float]:
    """Return the scores by index, the best first. This form of the sigmoid cannot overflow."""
    best = sorted(range(len(logits)), key=lambda i: -logits[i])[: params.top_n or None]
    return {i: logits[i] if params.raw_scores else (1 + math.tanh(logits[i] / 2)) / 2 for i in best}


def _with(rows: list[dict[str, Any]], key: str, values: list[Any]) -> list[dict[str, Any]]:
    return [row | {key: values[row["index"]]} for row in rows]
