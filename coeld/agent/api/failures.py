"""Builds HTTP errors in OpenAI's format, and converts them for the other protocols."""

import json
from typing import Any, Final

from starlette.responses import JSONResponse

from coeld.errors import (
    CoeldError,
    ContextTooLong,
    DiskFull,
    NotCovered,
    RequestError,
    Unavailable,
    UnknownModel,
)

RETRY_AFTER_S: Final = 2
ANTHROPIC_TYPES: Final = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    500: "api_error",
    503: "overloaded_error",
}
LLAMACPP_PATHS: Final = ("/completion", "/infill", "/props", "/apply-template")
LLAMACPP_TYPES: Final = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
}


def failure(exc: CoeldError) -> JSONResponse:
    """Return 400 for the caller's mistakes, 404 for unknown models, and 503 for "not now"."""
    text = str(exc)
    if isinstance(exc, RequestError):
        tokens = exc.tokens if isinstance(exc, ContextTooLong) else None
        sizes = {"n_prompt_tokens": tokens[0], "n_ctx": tokens[1]} if tokens else {}  # as llama.cpp
        return plain(400, text, "invalid_request_error", exc.param, exc.code, **sizes)
    if isinstance(exc, UnknownModel):
        return plain(404, text, "invalid_request_error", "model", "model_not_found")
    if isinstance(exc, Unavailable):
        more = {"missing_bytes": exc.missing_bytes} if isinstance(exc, NotCovered) else {}
        found = plain(503, text, "unavailable_error", None, _code(exc), **more)
        found.headers["Retry-After"] = str(RETRY_AFTER_S)
        return found
    return plain(507 if isinstance(exc, DiskFull) else 500, text, "server_error", None, _code(exc))


def plain(
    status: int,
    message: str,
    kind: str,
    param: str | None = None,
    code: str | None = None,
    **more: int,
) -> JSONResponse:
    """Build any error in OpenAI's form."""
    error = {"message": message, "type": kind, "param": param, "code": code}
    return JSONResponse({"error": error | more}, status)


def for_path(path: str, response: JSONResponse) -> JSONResponse:
    """Convert an error to the format of the protocol that is served at `path`."""
    if path.startswith("/api/"):
        return as_ollama(response)
    if path in LLAMACPP_PATHS:
        return as_llamacpp(response)
    return as_anthropic(response) if path.startswith("/v1/messages") else response


def as_llamacpp(response: JSONResponse) -> JSONResponse:
    error, status = _error_of(response), response.status_code
    kind = "exceed_context_size_error" if "n_ctx" in error else error["type"]
    fields = {"code": status, "type": LLAMACPP_TYPES.get(status, kind)}
    return _with_body(response, {"error": error | fields})


def as_ollama(response: JSONResponse) -> JSONResponse:
    error = _error_of(response)
    message = error["message"]
    if "n_ctx" in error and error["param"] == "messages":
        message += (
            " To have the oldest turns of a chat dropped, send truncate: true, or in `ollama run`: "
            f"/set parameter num_ctx {error['n_ctx']}"
        )
    elif error["code"] == "context_length_exceeded" and str(error["param"]).startswith("input"):
        message = f"the input length exceeds the context length. {message}"  # clients match this
    return _with_body(response, {"error": message})


def as_anthropic(response: JSONResponse) -> JSONResponse:
    error = _error_of(response)
    kind = ANTHROPIC_TYPES.get(response.status_code, "invalid_request_error")
    message = error["message"]
    if "n_ctx" in error:  # clients read both numbers from this phrase
        sizes = f"{error['n_prompt_tokens']} tokens > {error['n_ctx']} maximum"
        message = f"prompt is too long: {sizes}. {message}"
    return _with_body(response, {"type": "error", "error": {"type": kind, "message": message}})


def _error_of(response: JSONResponse) -> Any:
    return json.loads(bytes(response.body))["error"]


def _with_body(response: JSONResponse, body: dict[str, Any]) -> JSONResponse:
    headers = {name: value for name, value in response.headers.items() if name != "content-length"}
    return JSONResponse(body, response.status_code, headers)


def _code(exc: CoeldError) -> str:
    """NotCovered becomes "not_covered"."""
    name = type(exc).__name__
    return "".join(f"_{c.lower()}" if c.isupper() else c for c in name).lstrip("_")
