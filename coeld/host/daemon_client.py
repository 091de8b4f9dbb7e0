"""Sends requests to the local daemon's Unix socket: plain HTTP, one connection per request."""

import http.client
import json
import socket
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import msgspec

from coeld.errors import (
    BadRequest,
    CoeldError,
    EngineGone,
    FrameError,
    NoDaemon,
    NoModel,
    NotCovered,
    Overloaded,
    Starting,
    Unavailable,
)
from coeld.host.places import SERVICE_SOCKET
from coeld.wire.status import DaemonStatus

CONNECT_S: Final = 5.0
ANSWER_S: Final = 600.0
"""A request fails if the daemon sends nothing for this long."""
STATUS_S: Final = 60.0
"""A daemon listens before it has finished starting."""
TRANSIENT_ERRORS: Final = (Starting, NotCovered, Overloaded, EngineGone)
"""These errors pass by themselves, once the daemon has started, the swarm has settled, or earlier
requests have ended."""


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, answer_s: float) -> None:
        super().__init__("localhost", timeout=answer_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(CONNECT_S)
        self.sock.connect(str(self._path))
        self.sock.settimeout(self.timeout)


@contextmanager
def _request(
    path: Path, method: str, url: str, body: Any = None, answer_s: float = ANSWER_S
) -> Iterator[http.client.HTTPResponse]:
    """Sends a request and yields the response. Raises CoeldError if the daemon is unreachable,
    returns an error, or is silent for `answer_s`."""
    data = None if body is None else json.dumps(body).encode()
    try:
        with closing(_UnixConnection(path, answer_s)) as connection:
            connection.request(method, url, data, {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status != 200:
                raise _error(response.read())
            yield response
    except (OSError, http.client.HTTPException) as exc:
        raise _error_class(exc)(_connection_error_text(path, exc)) from exc


def get_json(path: Path, url: str, answer_s: float = ANSWER_S) -> dict[str, Any]:
    """Raises CoeldError."""
    with _request(path, "GET", url, answer_s=answer_s) as response:
        return dict(json.load(response))


def post_json(path: Path, url: str, body: Any = None) -> dict[str, Any]:
    """Raises CoeldError."""
    with _request(path, "POST", url, body) as response:
        return dict(json.load(response))


def delete(path: Path, url: str, body: Any) -> None:
    """Raises CoeldError."""
    with _request(path, "DELETE", url, body):
        pass


def get_status(path: Path, answer_s: float = ANSWER_S, model: str = "") -> DaemonStatus:
    """Returns /status, about `model` if that is open. Raises CoeldError."""
    query = f"?model={quote(model)}" if model else ""
    return DaemonStatus.from_json(get_json(path, f"/status{query}", answer_s))


def daemon_status(path: Path) -> DaemonStatus | None:
    """Returns /status, or None if no daemon listens there. Raises CoeldError if one does but
    fails."""
    try:
        return get_status(path, STATUS_S)
    except NoDaemon:
        return None


def room_elsewhere(path: Path, size: int) -> str:
    """Returns a sentence that names the other devices with `size` bytes of free disk, or ""."""
    try:
        node = get_status(path, CONNECT_S).node
    except CoeldError:
        return ""
    others = (m for m in node.members if m.status == "alive" and m.node != node.me)
    names = " or ".join(m.name for m in others if m.disk_free_bytes > size)
    if not names:
        return ""
    return f" Or install it on {names}, which has room; the others fetch their shares."


def stream_json(path: Path, url: str, body: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the chunks of a streamed answer. Raises CoeldError, also if the stream breaks."""
    options = {"stream": True, "stream_options": {"include_usage": True}}
    with _request(path, "POST", url, body | options) as response:
        try:
            for line in response:
                if line.startswith(b"data: {"):
                    chunk = json.loads(line.removeprefix(b"data: "))
                    if "error" in chunk:
                        raise _error(line.removeprefix(b"data: "))
                    yield chunk
                elif line.startswith(b"data: [DONE]"):
                    return
        except (OSError, http.client.HTTPException) as exc:
            raise _error_class(exc)(f"the daemon stopped responding in mid-answer: {exc}.") from exc
    raise NoDaemon("the daemon ended the answer in the middle. Its log may say why.")


def follow_json(path: Path, url: str) -> Generator[dict[str, Any], None, None]:
    """Yields the lines of a stream that has no end of its own. Raises CoeldError when it ends."""
    with (
        _request(path, "GET", url) as response,
        suppress(ConnectionError, http.client.HTTPException),
    ):
        yield from (json.loads(line) for line in response if line.endswith(b"\n"))
    raise Unavailable(
        "the daemon has ended the stream: it has stopped or restarted, or this output was not read "
        "for a minute. Run the command again."
    )


def converted(value: dict[str, Any], kind: Any) -> Any:
    """Returns the daemon's JSON as that type. Raises FrameError."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as exc:
        raise FrameError(
            f"the daemon's answer cannot be read ({exc}). It may run another version of coeld than "
            "this command: restart it. --json shows what it sends."
        ) from exc


def _error_class(exc: Exception) -> type[Unavailable]:
    is_gone = isinstance(exc, FileNotFoundError | ConnectionError | http.client.IncompleteRead)
    return NoDaemon if is_gone else Unavailable


def _connection_error_text(path: Path, exc: Exception) -> str:
    if isinstance(exc, PermissionError):
        return (
            f"{path} belongs to a daemon that this user may not ask. Join the group of that "
            f"socket (ls -l {path}), or ask as another user."
        )
    if isinstance(exc, TimeoutError) and path == SERVICE_SOCKET:  # systemd keeps this one open
        return (
            "the service does not answer: it cannot start, it hangs, or this machine is "
            "overloaded. See the log: journalctl -u coeld"
        )
    if isinstance(exc, TimeoutError):
        return (
            f"the daemon on {path} does not answer: it hangs, or this machine is overloaded. Its "
            "log may say why; restart it if it does not recover."
        )
    reason = exc.strerror if isinstance(exc, OSError) and exc.strerror else exc
    start = "coeld up"
    if path == SERVICE_SOCKET:
        start = "sudo systemctl start coeld; why it ended: journalctl -u coeld"
    return (
        f"no daemon answers on {path} ({reason}). Start one with: {start}. If it uses another "
        "socket, name it with --socket."
    )


def _error(body: bytes) -> CoeldError:
    try:
        error = json.loads(body)["error"]
        if isinstance(error, str):  # Ollama's format
            error = {"message": error}
        name = str(error.get("code")).title().replace("_", "")
        text = str(error["message"])
        if "does not serve this route" in text:
            return Unavailable("the daemon is older than this command. Restart the daemon.")
        for kind in (*TRANSIENT_ERRORS, NoModel):
            if kind.__name__ == name:
                return kind(text)
        return BadRequest(text, error.get("param"), error.get("code"))
    except (ValueError, KeyError, TypeError, AttributeError):
        return CoeldError(f"the daemon answered {body[:200]!r}.")
