"""A Hugging Face hub on loopback: the part of its protocol that downloads speak.

Repositories are folders. Large files are answered with a redirect to a content address that takes
ranges, as the real hub does with LFS files. What a test wants to go wrong is said in `faults`.
"""

import hashlib
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

COMMIT = "0123456789abcdef0123456789abcdef01234567"
LARGE = (".safetensors", ".gguf")
TOKEN = "hf_stand_in"
PAGE_FILES = 5
PIECE_BYTES = 1 << 16


class Hub:
    """The server's state. `sent` lists the content responses: [file name, offset, bytes]."""

    def __init__(self, host: str) -> None:
        self.repositories: dict[str, Path] = {}
        self.commit = COMMIT
        self.gated: set[str] = set()
        """Listed for everybody, served only with TOKEN."""
        self.faults: dict[str, str] = {}
        """By file name. In the middle of the file: "drop" (the connection breaks, once), "cut"
        (always), "stall" (until the hub stops), "corrupt". Else "down" (503), "limited" (429),
        "whole" (ranges are ignored), "page" (the first bytes are HTML)."""
        self.sent: list[list] = []
        self.stopped = threading.Event()
        handler = type("BoundHandler", (Handler,), {"hub": self})
        self.server = ThreadingHTTPServer((host, 0), handler)
        self.url = f"http://{host}:{self.server.server_port}"
        self.elsewhere = self.url.replace("127.0.0.1", "localhost")
        """Another host, as the real hub's store of contents is."""

    def weight_bytes(self) -> int:
        return sum(count for name, _, count in self.sent if name.endswith(LARGE))


@cache
def sha256(file: Path) -> str:
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()


class Handler(BaseHTTPRequestHandler):
    """Answers one request out of the hub's state."""

    hub: Hub
    disable_nagle_algorithm = True

    def log_message(self, *args) -> None:
        pass

    def do_GET(self) -> None:
        _, _, path, query, _ = urlsplit(self.path)  # a proxy passes on the whole URL
        match [unquote(part) for part in path.strip("/").split("/")]:
            case ["api", "models", org, name, "revision", revision]:
                self.info(f"{org}/{name}", revision)
            case ["api", "models", org, name, "tree", _commit]:
                first = int(query.partition("cursor=")[2] or 0)
                self.tree(self.hub.repositories[f"{org}/{name}"], path, first)
            case [org, name, "resolve", _commit, *file]:
                self.resolve(f"{org}/{name}", "/".join(file))
            case ["content", *_] if "Authorization" in self.headers:
                self.reply(400, b"the token must stay with the hub")
            case ["content", org, name, "resolve", _commit, *file]:
                self.content(self.hub.repositories[f"{org}/{name}"].joinpath(*file))
            case _:
                self.reply(404, b"")

    def info(self, name: str, revision: str) -> None:
        if name not in self.hub.repositories:
            self.reply(401, b"{}", {"X-Error-Code": "RepoNotFound"})
        elif revision not in ("main", "v1", self.hub.commit):
            self.reply(404, b"{}", {"X-Error-Code": "RevisionNotFound"})
        else:
            self.reply(200, json.dumps({"id": name, "sha": self.hub.commit}).encode())

    def tree(self, folder: Path, path: str, first: int) -> None:
        files, found, stop = sorted(folder.rglob("*")), [], first + PAGE_FILES
        for file in files[first:stop]:
            kind, size = "file" if file.is_file() else "directory", file.stat().st_size
            entry = {"type": kind, "path": str(file.relative_to(folder)), "size": size}
            if file.suffix in LARGE:
                entry["lfs"] = {"oid": sha256(file), "size": size, "pointerSize": 134}
            found.append(entry)
        link = {"Link": f'<{self.hub.url}{path}?recursive=true&cursor={stop}>; rel="next"'}
        self.reply(200, json.dumps(found).encode(), link if files[stop:] else {})

    def resolve(self, name: str, file: str) -> None:
        if name in self.hub.gated and self.headers["Authorization"] != f"Bearer {TOKEN}":
            self.reply(401, b"", {"X-Error-Code": "GatedRepo"})
        elif file.endswith(LARGE):
            self.reply(
                302, b"", {"Location": f"{self.hub.elsewhere}/content{urlsplit(self.path).path}"}
            )
        else:
            self.content(self.hub.repositories[name] / file)

    def content(self, file: Path) -> None:
        fault, size = self.hub.faults.get(file.name), file.stat().st_size
        if fault in ("down", "limited"):
            self.reply(503 if fault == "down" else 429, b"", {"RateLimit": '"resolvers";r=0;t=240'})
            return
        start, last = 0, size - 1
        if fault == "whole":
            self.send_response(200)
        else:
            start, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.send_response(206)
            self.send_header("Content-Range", f"bytes {start}-{last}/{size}")
        self.send_header("Content-Length", str(last + 1 - start))
        self.end_headers()
        self.hub.sent.append(record := [file.name, start, 0])
        with suppress(ConnectionError):
            for piece in self.pieces(file, start, last + 1, fault):
                record[2] += len(piece)
                self.wfile.write(piece)

    def pieces(self, file: Path, start: int, stop: int, fault: str | None) -> Iterator[bytes]:
        middle = file.stat().st_size // 2
        with file.open("rb") as opened:
            opened.seek(start)
            for at in range(start, stop, PIECE_BYTES):
                piece = bytearray(opened.read(min(PIECE_BYTES, stop - at)))
                if fault == "page" and at == 0:
                    piece[:6] = b"<html>"
                if fault == "corrupt" and at <= middle < at + len(piece):
                    piece[middle - at] ^= 1
                if fault in ("drop", "cut", "stall") and at >= middle:
                    self.break_off(file, fault)
                    return
                yield piece

    def break_off(self, file: Path, fault: str) -> None:
        if fault == "drop":
            del self.hub.faults[file.name]
        elif fault == "stall":
            self.hub.stopped.wait()

    def reply(self, status: int, data: bytes, head: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for key, value in (head or {}).items():
            self.send_header(key, value)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


@contextmanager
def running_hub(host: str = "127.0.0.1") -> Iterator[Hub]:
    hub = Hub(host)
    thread = threading.Thread(target=hub.server.serve_forever, args=(0.02,), name="hub")
    thread.start()
    try:
        yield hub
    finally:
        hub.stopped.set()
        hub.server.shutdown()
        thread.join()
        hub.server.server_close()
