"""Reads one repository on the Hugging Face hub: its file list, and byte ranges of its files.

huggingface_hub supplies the settings (HF_ENDPOINT, HF_TOKEN, HF_HOME, HF_HUB_OFFLINE), but not the
transfer: it can neither fetch a range nor resume in a later run. Its cache is read, never written.
"""

import hashlib
import re
import ssl
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Annotated, Final, TypeVar
from urllib.parse import quote, urlsplit

import msgspec
import requests
from huggingface_hub import constants, get_token
from msgspec import Meta, Struct, structs

from coeld import __version__
from coeld.errors import BadChecksum, FetchFailed
from coeld.importing.sources.hub_failures import (
    content_host,
    is_transient,
    reason_of,
    refusal,
    remedy_for,
)
from coeld.importing.sources.hub_reference import PREFIX, HubReference
from coeld.importing.sources.pacing import FIRST_CONTACT_S, Pacer, TransientFailure

T = TypeVar("T")

CONNECT_S: Final = 10.0
FIRST_CONNECT_S: Final = 4.0
"""This applies until the hub has answered. Each of its addresses is tried for this long."""
PIECE_BYTES: Final = 64 << 10
RANGE_BYTES_MAX: Final = 1 << 30
PAGES_MAX: Final = 100
"""At most this many pages of a file list are read."""


class _Revision(Struct):
    sha: Annotated[str, Meta(pattern=r"\A[0-9a-f]{40}\Z")]


class _Lfs(Struct):
    oid: str


class _Pinned(_Lfs):
    """Holds a hash from the catalogue, not from the hub."""


class HubFile(Struct):
    """Holds an entry of the file list."""

    path: str
    size: Annotated[int, Meta(ge=0, le=1 << 42)] = 0
    type: str = "file"
    lfs: _Lfs | None = None

    @property
    def sha256(self) -> str:
        """Returns "" if the hub publishes no hash, as for small files."""
        return self.lfs.oid if self.lfs and re.fullmatch("[0-9a-f]{64}", self.lfs.oid) else ""

    @property
    def is_pinned(self) -> bool:
        return isinstance(self.lfs, _Pinned)

    def pinned_to(self, sha256: str) -> "HubFile":
        return structs.replace(self, lfs=_Pinned(sha256))


class Repository:
    """Reads a repository at one fixed commit. The methods raise FetchFailed. The file list is asked
    for only once, because only the caller knows whether the cache has all that it needs."""

    def __init__(self, reference: HubReference, session: requests.Session, pacer: Pacer) -> None:
        self.reference, self._name = reference, reference.repository
        self._session, self._pacer = session, pacer
        self._cache = Path(constants.HF_HUB_CACHE, f"models--{self._name.replace('/', '--')}")
        self.offline: FetchFailed | None = None
        """If set, this error is why `files` lists only what is in the hub's cache."""
        try:
            self.commit, files = self._list_online()
        except FetchFailed as exc:
            self.offline = exc
            self.commit, files = self._list_cached()
            if not files:
                raise
        self.files = {file.path: file for file in files if file.path.isprintable()}
        self.title = f"{PREFIX}{self._name}@{self.commit}"

    def _list_online(self) -> tuple[str, list[HubFile]]:
        api = f"{constants.ENDPOINT}/api/models/{self._name}"
        revision = quote(self.reference.revision, safe="")
        commit = self._json(f"{api}/revision/{revision}", _Revision)[0].sha
        files, query = [], "recursive=true"
        for _ in range(PAGES_MAX):
            page, query = self._json(f"{api}/tree/{commit}?{query}", list[HubFile])
            files += [file for file in page if file.type == "file"]
            if not query:
                break
        return commit, files

    def _list_cached(self) -> tuple[str, list[HubFile]]:
        ref = self._cache / "refs" / self.reference.revision
        commit = ref.read_text().strip() if ref.is_file() else self.reference.revision
        folder = self._cache / "snapshots" / commit
        paths = filter(Path.is_file, folder.rglob("*"))
        return commit, [HubFile(str(p.relative_to(folder)), p.stat().st_size) for p in paths]

    def cached(self, file: HubFile) -> Path | None:
        """Returns the file's complete copy in the hub's cache."""
        snapshot = self._cache / "snapshots" / self.commit
        for path in (snapshot / file.path, self._cache / "blobs" / file.sha256):
            inside = path.is_relative_to(self._cache) and ".." not in file.path.split("/")
            if inside and path.is_file() and path.stat().st_size == file.size:
                return path
        return None

    def read(self, file: HubFile) -> bytes:
        """Reads a whole small file. Also raises BadChecksum."""
        if path := self.cached(file):
            data = path.read_bytes()
            if file.is_pinned and hashlib.sha256(data).hexdigest() != file.sha256:
                raise corrupt_in_cache(file, path)
            return data
        data = b"".join(self.stream(file, 0, file.size))
        if file.sha256 and hashlib.sha256(data).hexdigest() != file.sha256:
            raise self.corrupt(file)
        return data

    def corrupt(self, file: HubFile) -> BadChecksum:
        whose = "the catalogue's" if file.is_pinned else "its published"
        return BadChecksum(
            f"{file.path} of {self._name} does not match {whose} sha256 and was deleted: "
            "run the command again, and if it fails again, check your proxy, mirror and disk."
        )

    def stream(self, file: HubFile, start: int, stop: int) -> Generator[bytes, None, None]:
        """Yields exactly the bytes start..stop, in pieces. A broken connection is resumed, and
        each attempt asks the hub for a new signed address."""
        while start < stop:
            try:
                for piece in self._range(file, start, stop):
                    start += len(piece)
                    self._pacer.succeeded()
                    yield piece
            except TransientFailure as failure:
                self._pacer.back_off(failure)

    def _range(self, file: HubFile, start: int, stop: int) -> Iterator[bytes]:
        """Sends one request, and yields a non-empty prefix of start..stop or raises."""
        url = f"{constants.ENDPOINT}/{self._name}/resolve/{self.commit}/{quote(file.path)}"
        end = min(stop, start + RANGE_BYTES_MAX)
        headers = {"Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "identity"}
        cause, host = None, ""
        try:
            with self._get(url, headers) as response:
                # A mirror may ignore the range and send the whole file.
                at, end = (start, end) if response.status_code == 206 else (0, stop)
                for piece in response.iter_content(PIECE_BYTES):
                    self._pacer.throttle(len(piece))
                    if wanted := piece[max(0, start - at) : end - at]:
                        yield wanted
                    at += len(piece)
                    if at >= end:
                        return
            reason, remedy = "the response ended early", "check the connection"
        except requests.RequestException as exc:
            cause, reason, remedy = exc, reason_of(exc), remedy_for(exc, constants.ENDPOINT)
            if host := content_host(exc, constants.ENDPOINT):
                remedy += f", and check that no firewall or DNS filter blocks {host}"
        problem = f"the download of {file.path}{host and f' from {host}'} was cut off ({reason})"
        advice = f"{remedy}. Run the same command again to resume."
        raise _failure(problem, advice, cause is None or is_transient(cause, self._pacer.reached))

    def _json(self, url: str, kind: type[T]) -> tuple[T, str]:
        """Returns a response of the API, and the query string of its next page."""
        if constants.HF_HUB_OFFLINE:
            raise self._unreachable("HF_HUB_OFFLINE is set", "unset that variable")
        try:
            with self._get(url, {}) as response:
                following = urlsplit(response.links.get("next", {}).get("url", ""))
                return msgspec.json.decode(response.content, type=kind), following.query
        except requests.RequestException as exc:
            remedy = remedy_for(exc, constants.ENDPOINT)
            transient = is_transient(exc, self._pacer.reached)
            raise self._unreachable(reason_of(exc), remedy, transient) from exc
        except msgspec.DecodeError as exc:
            remedy = "sign in to this network, or check HF_ENDPOINT and the proxy variables"
            raise self._unreachable(
                "something else answered, perhaps a login page", remedy
            ) from exc

    def _get(self, url: str, headers: dict[str, str]) -> requests.Response:
        timeout: tuple[float, float] = CONNECT_S, constants.HF_HUB_DOWNLOAD_TIMEOUT
        if not self._pacer.reached:
            timeout = FIRST_CONNECT_S, min(timeout[1], FIRST_CONTACT_S)
        response = self._session.get(url, headers=headers, stream=True, timeout=timeout)
        self._pacer.reached.add(urlsplit(response.url).netloc)
        if not response.ok:
            with response:
                raise refusal(response, self.reference)
        return response

    def _unreachable(self, reason: str, remedy: str, transient: bool = False) -> FetchFailed:
        return _failure(
            f"the hub could not be asked for {self._name} ({reason}), and its cache has no "
            "complete copy",
            f"{remedy}. Without the hub, copy the model's folder or GGUF file to this device, and "
            "run `coeld model add PATH`.",
            transient,
        )


def corrupt_in_cache(file: HubFile, copy: Path) -> BadChecksum:
    return BadChecksum(
        f"the copy of {file.path} in the hub's cache does not match the catalogue's sha256: "
        f"delete {copy.resolve()}, and run the command again."
    )


def new_session() -> requests.Session:
    """Returns a session with the user's token, which `requests` drops on a redirect to another
    host."""
    session = requests.Session()
    session.verify = ssl.get_default_verify_paths().cafile or True
    session.headers["User-Agent"] = f"coeld/{__version__}"
    if not constants.HF_HUB_DISABLE_IMPLICIT_TOKEN and (token := get_token()):
        if not (token.isascii() and token.isprintable()):
            raise FetchFailed("HF_TOKEN contains invalid characters: copy it again.")
        session.headers["Authorization"] = f"Bearer {token}"
    return session


def _failure(problem: str, advice: str, transient: bool) -> FetchFailed:
    return TransientFailure(problem, advice) if transient else FetchFailed(f"{problem}: {advice}")
