"""Builds chat requests with tools or an output schema."""

from typing import Any

from msgspec.structs import replace

from coeld.wire.requests import GenerationRequest, Message, OutputFormat, Tool

ASK = GenerationRequest(messages=(Message(role="user", content="hi"),))
STRING, INTEGER = {"type": "string"}, {"type": "integer"}
QUESTION = Message(role="user", content="Capital?")


def object_of(*required: str, **properties: Any) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "required": [*required]}


def formed(schema: dict) -> GenerationRequest:
    return replace(ASK, form=OutputFormat(kind="json_schema", value=schema))


def offering(schema: dict):
    return replace(ASK, tools=(Tool(name="run", parameters=schema),))
