"""Lists the types and constants that cross between devices.

The record comes from the baseline's own copy of this file, so keep the names of the entries.
"""

from pathlib import Path
from typing import Any

from coeld import errors, trust
from coeld.agent.api import stored_responses
from coeld.agent.api.openai.responses_store import Excerpt
from coeld.agent.bus import discovery, topics
from coeld.agent.forwarding import protocol as forwarding
from coeld.agent.joining import search, table_exchange, token_search
from coeld.agent.paths.greetings import Greeting
from coeld.agent.weights.exchange import BlobServer
from coeld.agent.weights.rate import Rate
from coeld.engine.model import batch
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.connection import Introduction
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.encoders import EncoderManifest
from coeld.store.manifest import FORMATS, Manifest
from coeld.store.store import Store
from coeld.trust import credentials, handshake, join_token
from coeld.trust.swarm_key import SwarmKey
from coeld.wire import health, layout, messages
from coeld.wire.shared_table import TABLE_BYTES_MAX, SharedTable, TableMessage
from tests.compatibility.outline import Growth, Outline, outline

TYPES = {
    "gossip": messages.Message,
    "last will": topics.Card,
    "greeting": Greeting,
    "layout": layout.Layout,
    "shared table": SharedTable,
    "table exchange": TableMessage,
    "engine frame": frames.Header,
    "engine request": frames.Request,
    "engine reply": frames.PeerReply,
    "engine row counts": batch.RowCount,
    "forwarded request": forwarding.ForwardedRequest,
    "forwarded texts": forwarding.ForwardedTexts,
    "forwarded answer": forwarding.Frame,
    "load query": forwarding.LoadQuery,
    "load reply": forwarding.MemberLoad,
    "recall": forwarding.SharedRecall,
    "stored response query": stored_responses.ExcerptQuery,
    "stored response": Excerpt,
    "manifest": Manifest,
    "encoder manifest": EncoderManifest,
    "join token": join_token.Token,
    "join line": handshake.Line,
    "joiner": token_search.JoinerInfo,
    "swarm key": SwarmKey,
}
GROWTH = {
    "layout": Growth.NONE,
    "shared table": Growth.NONE,
    "join token": Growth.NONE,
    "manifest": Growth.NEW_FORMAT,
    "encoder manifest": Growth.NEW_FORMAT,
}
"""All other types have `Growth.DEFAULTS`."""


def types() -> Outline:
    return {path: entry for name in TYPES for path, entry in outline(name, TYPES[name]).items()}


def constants() -> dict[str, str]:
    """Return the values that both ends must agree on. Later releases may add names."""
    swarm = topics.Topics("SWARM")
    groups: dict[str, dict[str, Any]] = {
        "gossip": _named(messages, "VERSION MESSAGE_BYTES_MAX RECORDS_MAX"),
        "layout": _named(layout, "ENCODED_BYTES_MAX"),
        "engine": _named(frames, "VERSION NUMERICS MAGIC TEXT_BYTES_MAX REPLY_BYTES_MAX")
        | _named(frames, "CONTROL_BYTES_MAX")
        | _named(batch, "TOKEN_BITS PRIVATE FUSION_TOKENS FULL_ATTENTION_TOKENS")
        | {"HEADER": frames.HEADER.format, "PAGE_TOKENS": PAGE_TOKENS},
        "engine hello": Introduction("SWARM", "MODEL", "NODE").to_json(),
        "engine refusal": dict.fromkeys(frames.REFUSALS, "known"),
        "forwarding": _named(forwarding, "GENERATE_PATH EMBED_PATH LOAD_PATH RECALL_PATH SENDER")
        | _named(forwarding, "DEADLINE LENGTH_BYTES FRAME_BYTES_MAX"),
        "forwarded error": dict.fromkeys(_error_names(), "known"),
        "stored responses": _named(stored_responses, "PATH"),
        "table exchange": _named(table_exchange, "PATH") | {"TABLE_BYTES_MAX": TABLE_BYTES_MAX},
        "blob route": {
            route.path: sorted(route.methods)
            for route in BlobServer(Store(Path("unused")), Rate(0)).app.routes
        },
        "store format": dict.fromkeys(FORMATS, "readable"),
        "first byte": _named(trust, "DATA JOIN TABLE_EXCHANGE SEALED BURST"),
        "ALPN": _named(credentials, "MQTT HTTP PATH"),
        "mDNS": {"members": discovery.SERVICE, "invitations": search.SERVICE},
        "joining": _named(handshake, "NO_INVITATION NONCE LINE_BYTES_MAX"),
        "topic": {
            "all": swarm.everybody("SENDER"),
            "one": swarm.one("RECEIVER", "SENDER"),
            "will": swarm.will("NODE"),
            "client id": topics.client_id("NODE", 1),
        },
        "condition": {each.value: "known" for each in health.GOSSIPED},
        "relapse cause": {each.value: "known" for each in health.RelapseCause},
    }
    return {f"{group}/{name}": repr(v) for group in groups for name, v in groups[group].items()}


def _named(module: Any, names: str) -> dict[str, Any]:
    return {name: getattr(module, name) for name in names.split()}


def _error_names() -> list[str]:
    classes = (each for each in vars(errors).values() if isinstance(each, type))
    return [each.__name__ for each in classes if issubclass(each, errors.CoeldError)]
