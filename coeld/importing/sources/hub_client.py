"""Reads one repository on the Hugging Face hub: its file list, and byte ranges of its files.

huggingface_hub supplies the settings (HF_ENDPOINT, HF_TOKEN, HF_HOME, HF_HUB_OFFLINE), but not the
transfer: it can neither fetch a range nor resume in a later run. Its cache is read, never written.
"""

import hashlib
import re
import ssl
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Annotated, Final, TypeVar
from urllib.parse import quote, urlsplit

import msgspec
import requests
from huggingface_hub import constants, get_token
from msgspec import Meta, Struct

from coeld import __version__
from coeld.errors import BadChecksum, FetchFailed
from coeld.importing.sources.hub_failures import CHECK_PROXY, reason_of, remedy_for
from coeld.importing.sources.hub_reference import PREFIX, HubReference

T = TypeVar("T")

CONNECT_S: Final = 10.0
RETRY_PAUSES_S: Final = (0.5, 2.0, 5.0)
"""These pauses separate attempts that bring no data."""
PIECE_BYTES: Final = 64 << 10
RANGE_BYTES_MAX: Final = 1 << 30
PAGES_MAX: Final = 100
"""At most this many pages of a file list are read."""


class _Revision(Struct):
    sha: Annotated[str, Meta(pattern=r"\A[0-9a-f]{40}\Z")]


class _Lfs(Struct):
    oid: str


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


class MissingRevision(FetchFailed):
    """The repository exists, but not this branch, tag or commit."""


class _Transient(FetchFailed):
    """The request is worth another attempt, after `wait_s` at the earliest."""

    def __init__(self, message: str, wait_s: int = 0) -> None:
        super().__init__(message)
        self.wait_s = wait_s


class Repository:
    """Reads a repository at one fixed commit. The methods raise FetchFailed."""

    def __init__(self, reference: HubReference, session: requests.Session) -> None:
        self.reference, self._session, self._name = reference, session, reference.repository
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
            return path.read_bytes()
        data = b"".join(self.stream(file, 0, file.size))
        if file.sha256 and hashlib.sha256(data).hexdigest() != file.sha256:
            raise self.corrupt(file)
        return data

    def corrupt(self, file: HubFile) -> BadChecksum:
        return BadChecksum(
            f"{file.path} of {self._name} does not match its published sha256 and was deleted: "
            "run the command again, and if it fails again, check your proxy, mirror and disk."
        )

    def stream(self, file: HubFile, start: int, stop: int) -> Generator[bytes, None, None]:
        """Yields exactly the bytes start..stop, in pieces. A broken connection is resumed."""
        failures = 0
        while start < stop:
            try:
                for piece in self._range(file, start, stop):
                    start += len(piece)
                    failures = 0
                    yield piece
            except _Transient as exc:
                _back_off(exc, failures)
                failures += 1

    def _range(self, file: HubFile, start: int, stop: int) -> Iterator[bytes]:
        """Sends one request, and yields a non-empty prefix of start..stop or raises."""
        url = f"{constants.ENDPOINT}/{self._name}/resolve/{self.commit}/{quote(file.path)}"
        end = min(stop, start + RANGE_BYTES_MAX)
        headers = {"Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "identity"}
        try:
            with self._get(url, headers) as response:
                # A mirror may ignore the range and send the whole file.
                at, end = (start, end) if response.status_code == 206 else (0, stop)
                for piece in response.iter_content(PIECE_BYTES):
                    if wanted := piece[max(0, start - at) : end - at]:
                        yield wanted
                    at += len(piece)
                    if at >= end:
                        return
            reason, remedy = "the response ended early", "check the connection"
        except requests.RequestException as exc:
            reason, remedy = reason_of(exc), remedy_for(exc, constants.ENDPOINT)
        raise _Transient(
            f"the download of {file.path} was cut off ({reason}): {remedy}. Run the same command "
            "again to resume."
        )

    def _json(self, url: str, kind: type[T], failures: int = 0) -> tuple[T, str]:
        """Returns a response of the API, and the query string of its next page."""
        if constants.HF_HUB_OFFLINE:
            raise self._unreachable("HF_HUB_OFFLINE is set", "unset that variable")
        try:
            with self._get(url, {}) as response:
                following = urlsplit(response.links.get("next", {}).get("url", ""))
                return msgspec.json.decode(response.content, type=kind), following.query
        except _Transient as exc:
            _back_off(exc, failures)
            return self._json(url, kind, failures + 1)
        except requests.RequestException as exc:
            raise self._unreachable(reason_of(exc), remedy_for(exc, constants.ENDPOINT)) from exc
        except msgspec.DecodeError as exc:
            remedy = "sign in to this network, or check HF_ENDPOINT and the proxy variables"
            raise self._unreachable(
                "something else answered, perhaps a login page", remedy
            ) from exc

    def _get(self, url: str, headers: dict[str, str]) -> requests.Response:
        timeout = CONNECT_S, constants.HF_HUB_DOWNLOAD_TIMEOUT
        response = self._session.get(url, headers=headers, stream=True, timeout=timeout)
        if not response.ok:
            response.close()
            raise _refusal(response, self.reference)
        return response

    def _unreachable(self, reason: str, remedy: str) -> FetchFailed:
        return FetchFailed(
            f"the hub could not be asked for {self._name} ({reason}), and its cache has no "
            f"complete copy: {remedy}. Without the hub, copy the model's folder or GGUF file to "
            "this device, and run `coeld model add PATH`."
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


def _back_off(exc: _Transient, failures: int) -> None:
    if failures >= len(RETRY_PAUSES_S) or exc.wait_s > RETRY_PAUSES_S[-1]:
        raise FetchFailed(str(exc)) from exc
    time.sleep(max(RETRY_PAUSES_S[failures], exc.wait_s))


def _refusal(response: requests.Response, reference: HubReference) -> FetchFailed:
    name, status = reference.repository, response.status_code
    code = response.headers.get("X-Error-Code")
    if code == "GatedRepo":
        return FetchFailed(
            f"{name} at {reference.revision} is gated: accept its terms on the model's page, then "
            "set HF_TOKEN to a token of that account."
        )
    if code == "RevisionNotFound":
        return MissingRevision(
            f"the hub has {name}, but no revision {reference.revision!r}: use a branch, tag or "
            "commit that its page shows under Files."
        )
    if status == 429 or code == "EgressLimitReached":
        return _rate_limited(response)
    if status >= 500:
        return _Transient(
            f"the hub could not serve {name} (HTTP {status}): run the same command later to resume."
        )
    if status == 407:
        return FetchFailed(f"a proxy demands a login (HTTP 407): {CHECK_PROXY}.")
    if status not in (401, 404):
        return FetchFailed(
            f"the request for {name} was refused (HTTP {status}): check that HF_TOKEN, if set, may "
            "read it, and that no firewall, proxy or mirror blocks it."
        )
    return FetchFailed(
        f"the hub has no model {name}, or does not show it to you (HTTP {status}): check the "
        "spelling, and for a private model set a valid HF_TOKEN."
    )


def _rate_limited(response: requests.Response) -> _Transient:
    found = re.fullmatch(r"(\d{1,6})", response.headers.get("Retry-After", ""))
    found = found or re.search(r"\bt=(\d{1,6})", response.headers.get("RateLimit", ""))
    when = f"in {found[1]} s" if found else "in a few minutes"
    return _Transient(
        f"the hub's rate limit is reached: run the same command {when} to resume, or set HF_TOKEN "
        "for a higher limit.",
        int(found[1]) if found else 0,
    )
