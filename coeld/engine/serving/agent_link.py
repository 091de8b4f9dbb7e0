"""Reads the agent's commands from the socket pair, and sends it the engine's events."""

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from coeld.errors import Overloaded
from coeld.host.json_lines import LineSocket
from coeld.wire.ipc.commands import EngineCommand
from coeld.wire.ipc.events import EngineEvent, RequestOutput
from coeld.wire.ipc.failure import NO_MEMORY, Failure
from coeld.wire.ipc.link import parse_command

SKIP_BYTES: Final = 1 << 16
"""Files for which there is no memory are skipped in pieces of this size."""


class AgentLink(LineSocket):
    """This is the engine's end. The main thread reads commands, and any thread may send events."""

    def send(self, event: EngineEvent) -> None:
        self.write(msgspec.to_builtins(event))

    def commands(self) -> Iterator[EngineCommand]:
        """Yield commands until the agent goes away. A request for which there is no memory fails
        here. Raises FrameError if the agent is broken."""
        while (message := self.read()) is not None:
            try:
                self._read_images(message.get("ask", {}).get("images", {}))
                command = parse_command(message)
            except OSError:
                return
            except MemoryError:
                if "id" not in message:
                    raise
                self.send(RequestOutput(message["id"], Failure.of(Overloaded(NO_MEMORY))))
                continue
            finally:
                del message  # it may be large, and the next one may be long in coming
            yield command

    def _read_images(self, images: dict[str, Any]) -> None:
        """Replace each size with its file. After a MemoryError, all files have been skipped."""
        left_bytes = sum(images.values())
        try:
            for mark, size in images.items():
                images[mark] = self._file.read(size)
                left_bytes -= size
        except MemoryError:
            images.clear()
            while left_bytes and (skipped := self._file.read1(min(left_bytes, SKIP_BYTES))):
                left_bytes -= len(skipped)
            raise
