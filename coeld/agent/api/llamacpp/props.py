"""Describes a model as llama.cpp's /props does, without opening it."""

import asyncio
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct

from coeld.agent.api.alias_defaults import with_defaults
from coeld.agent.api.llamacpp.answer import generation_settings
from coeld.agent.api.openai.answer import FINGERPRINT
from coeld.agent.api.openai.request import ParsedBody
from coeld.agent.catalogue.models import Models
from coeld.errors import ModelError
from coeld.ids import ModelHash
from coeld.store.catalogue_files import makers_sampling
from coeld.store.store import Store
from coeld.wire.demand import Installed
from coeld.wire.requests import REPORTED_SAMPLING, USUAL_SAMPLING, GenerationRequest

CAPABILITIES: Final = (
    "system_role",
    "tools",
    "tool_calls",
    "parallel_tool_calls",
    "string_content",
)
"""Every chat model has these, because the engine rewrites what its template lacks."""
NO_REQUEST: Final = ParsedBody("text", None, False, False, (GenerationRequest(stream=False),))


class _AddedToken(Struct):
    id: int
    content: str


class _Tokenizer(Struct):
    added_tokens: list[_AddedToken] = []


class _Stored(NamedTuple):
    """Holds what only a model's files say."""

    texts: dict[str, str]
    sampling: dict[str, float]


UNKNOWN: Final = _Stored(dict.fromkeys(("chat_template", "bos_token", "eos_token"), ""), {})


class Props:
    """The template and the special tokens are empty while only other members have the model."""

    def __init__(self, models: Models) -> None:
        self._models = models
        self._stored: dict[ModelHash, _Stored] = {}
        self._reading = asyncio.Lock()
        """A tokenizer's file can take 30 MB."""

    async def of(self, wanted: str | None) -> dict[str, Any]:
        """Raises CoeldError."""
        model = await self._models.describe(wanted)
        stored, defaults = await self._read(model), self._models.defaults(wanted, model)
        ask = next(with_defaults(NO_REQUEST, defaults))
        own = {
            name: value for name in REPORTED_SAMPLING if (value := getattr(ask, name)) is not None
        }
        params = generation_settings(ask, USUAL_SAMPLING | stored.sampling | own)
        tokens = self._models.context_tokens(model)
        n_ctx = min(tokens, defaults.num_ctx or tokens)
        return {
            "default_generation_settings": {"n_ctx": n_ctx, "params": params},
            "total_slots": self._models.requests_max,
            "model_alias": wanted or model.name,
            "model_path": model.name,
            "modalities": {"vision": model.can_see, "audio": False},
            **stored.texts,
            "chat_template_caps": {f"supports_{one}": model.kind == "chat" for one in CAPABILITIES},
            "endpoint_slots": False,
            "endpoint_props": False,
            "endpoint_metrics": True,
            "build_info": FINGERPRINT,
            "is_sleeping": self._models.state(model.name) == "closed",
        }

    async def _read(self, model: Installed) -> _Stored:
        installed = {one.release.model for one in self._models.library.listed.models}
        key = model.release.model
        if model.kind != "chat" or key not in installed:
            return UNKNOWN
        if key not in self._stored:
            async with self._reading:
                self._stored = {k: kept for k, kept in self._stored.items() if k in installed}
                with suppress(ModelError, OSError, ValueError, msgspec.DecodeError):
                    store = self._models.library.store_view()
                    known = self._stored.get(key)
                    self._stored[key] = known or await asyncio.to_thread(_read, store, model)
        return self._stored.get(key, UNKNOWN)


def _read(store: Store, model: Installed) -> _Stored:
    """Raises ModelError, OSError, ValueError or DecodeError while a file is missing or damaged."""
    manifest = store.version(model.name, model.release.model)
    template, tokenizer = (
        store.blob_path(ref).read_bytes() if ref else b""
        for ref in (manifest.chat_template, manifest.tokenizer)
    )
    added = msgspec.json.decode(tokenizer or b"{}", type=_Tokenizer).added_tokens
    spellings: dict[int | None, str] = {token.id: token.content for token in added}
    texts = {
        "chat_template": template.decode(),
        "bos_token": spellings.get(manifest.bos_token, ""),
        "eos_token": spellings.get(next(iter(manifest.eos_tokens), None), ""),
    }
    return _Stored(texts, makers_sampling(manifest.source) or manifest.sampling)
