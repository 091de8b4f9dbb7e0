"""Checks the types of commands and events, which travel as one line of JSON each.

A command's line has only the size of each image file. The files follow the line as raw bytes, so
that neither process needs a copy in base64.
"""

from typing import Any

import msgspec

from coeld.errors import FrameError
from coeld.wire.ipc.commands import EngineCommand
from coeld.wire.ipc.events import EngineEvent

# msgspec.convert analyses a union anew at every call, but caches its analysis of a struct.


class _CommandBox(msgspec.Struct):
    command: EngineCommand


class _EventBox(msgspec.Struct):
    event: EngineEvent


def parse_command(message: dict[str, Any]) -> EngineCommand:
    """Raises FrameError."""
    try:
        return msgspec.convert({"command": message}, _CommandBox, str_keys=True).command
    except msgspec.ValidationError as exc:
        raise FrameError(f"not a command: {exc}") from exc


def parse_event(message: dict[str, Any]) -> EngineEvent:
    """Raises FrameError."""
    try:
        return msgspec.convert({"event": message}, _EventBox, str_keys=True).event
    except msgspec.ValidationError as exc:
        raise FrameError(f"{exc} in {str(message)[:200]}") from exc
