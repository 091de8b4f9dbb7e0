"""Sends requests and runs commands, and notes the form of each reply under a name."""

import contextlib
import http.client
import io
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import Struct

from coeld.ui.cli import main
from lab import isolation
from lab.daemons.agents import Daemon, UnixConnection
from lab.daemons.python_path import with_site
from tests.harness.json_keys import keys_of

TAGS = ".object", ".type", ".role", ".error.code"
"""Programs branch on the values of these keys."""
HEADERS = "access-control-allow-origin", "access-control-allow-methods", "www-authenticate"
"""Browsers and HTTP libraries act on these."""
TIMEOUT_S = 300
TOKEN_AS_KEY = re.compile(r"(?s)(?<=\.logprobs\.top_logprobs\[\]\.).*(?=: )")

Runner = Callable[[list[str], str], tuple[int, str]]
"""Runs `coeld` with these words and this input, and returns its exit code and its output."""


class Outcome(Struct, omit_defaults=True):
    status: int
    """This is an HTTP status or an exit code."""
    keys: list[str]
    is_unknown: bool = False
    """The daemon has no such route."""

    @property
    def failed(self) -> bool:
        return self.status not in (0, 200, 202, 204)


def in_process(words: list[str], typed: str) -> tuple[int, str]:
    reading, writing = os.pipe()
    os.write(writing, typed.encode())
    os.close(writing)
    with pytest.MonkeyPatch.context() as patch, os.fdopen(reading) as stdin:
        patch.setattr(sys, "stdin", stdin)
        patch.setattr(sys, "stdout", output := io.StringIO())
        try:
            return main(words), output.getvalue()
        except SystemExit as exc:
            return exc.code, output.getvalue()


def from_source(source: Path, words: list[str], typed: str) -> tuple[int, str]:
    command = ["env", f"PYTHONPATH={source}", sys.executable, "-Pm", "coeld", *words]
    command = with_site(command, isolation.SITE)
    done = subprocess.run(command, input=typed, stdout=subprocess.PIPE, text=True, check=False)
    return done.returncode, done.stdout


class RecordingClient:
    """A step's name is its request line or command, and a `case`. The case "refused …" expects an
    error, and "state" a reply that depends on the moment and the machine."""

    def __init__(self, daemon: Daemon, runner: Runner = in_process) -> None:
        self.daemon, self._runner = daemon, runner
        self.outcomes: dict[str, Outcome] = {}

    def send(self, route: str, body: Any = None, case: str = "", **parts: str) -> Any:
        """`parts` fill the route's placeholders. Returns the reply, or a stream's first chunk."""
        connection = UnixConnection(self.daemon.socket, TIMEOUT_S)
        return self._exchange(connection, route, body, case, {}, parts)

    def send_tcp(self, route: str, body: Any, case: str, headers: dict[str, str]) -> None:
        port = self.daemon.settings["api"]["tcp_port"]
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
        self._exchange(connection, route, body, f"{case}, TCP", headers, {})

    def _exchange(
        self,
        connection: http.client.HTTPConnection,
        route: str,
        body: Any,
        case: str,
        headers: dict[str, str],
        parts: dict[str, str],
    ) -> Any:
        with contextlib.closing(connection):
            data = None if body is None else json.dumps(body)
            connection.request(*route.format(**parts).split(), data, headers)
            response = connection.getresponse()
            text = (response.readline() if route == "GET /gossip" else response.read()).decode()
        media_type = response.headers.get("content-type", "none").partition(";")[0]
        values = [*_values(media_type, text)]
        keys = {f"as {media_type}", *_marks(text)}.union(*map(_keys, values))
        keys |= {f"header {name}" for name in HEADERS if name in response.headers}
        is_unknown = response.status == 404 and "does not serve this route" in text
        self._note(route, case, Outcome(response.status, sorted(keys), is_unknown))
        return next(iter(values), None)

    def post(self, path: str, body: Any, case: str = "") -> Any:
        return self.send(f"POST {path}", body, case)

    def generate(self, path: str, body: dict[str, Any], case: str) -> None:
        """Ask for the whole answer and for a stream."""
        streams = path.startswith("/api/")  # by default
        self.post(path, body | {"stream": False} if streams else body, case)
        self.post(path, body if streams else body | {"stream": True}, f"{case}, stream")

    def run(self, line: str, case: str = "", typed: str = "", **parts: object) -> Any:
        """Run a command on the device. Returns what it prints for --json."""
        words = [word.format(**parts) for word in shlex.split(line)]
        status, output = self._runner([*words, "--config", str(self.daemon.config)], typed)
        self._note(f"coeld {line}", case, outcome_of(words, status, output))
        return json.loads(output) if "--json" in words and output else None

    def _note(self, step: str, case: str, outcome: Outcome) -> None:
        name = f"{step} ({case})" if case else step
        assert name not in self.outcomes, name
        self.outcomes[name] = outcome


def outcome_of(words: list[str], status: int, output: str) -> Outcome:
    if "--help" in words:
        options = re.findall(r"(?m)^  (-.*?)(?:  |$)", output)
        return Outcome(status, sorted({*re.findall(r"--[\w-]+", " ".join(options))}))
    keys = keys_of(json.loads(output)) if "--json" in words and output else ()
    return Outcome(status, sorted(keys))


def _values(media_type: str, text: str) -> Iterator[Any]:
    if media_type == "text/event-stream":
        for name, data in re.findall(r"(?m)^(?:event: (.*)\n)?data: ({.*)", text):
            if name != "ping":  # only a slow machine sends one
                yield {name: json.loads(data)} if name else json.loads(data)
    elif media_type.endswith("json"):
        yield from map(json.loads, filter(None, text.split("\n")))


def _marks(text: str) -> Iterator[str]:
    """Yield the names and types of metrics, and how a stream ends."""
    yield from re.findall(r"(?m)^# TYPE (.*)", text)
    if text.startswith(("data: ", "event: ")):
        yield "ends with [DONE]" if text.endswith("data: [DONE]\n\n") else "ends with JSON"


def _keys(value: Any) -> set[str]:
    return {TOKEN_AS_KEY.sub("*", key) for key in keys_of(value, tags=TAGS)}
