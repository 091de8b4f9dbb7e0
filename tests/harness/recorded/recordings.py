"""Stores what the previous release has answered, and finds what a daemon has lost of it."""

import re
import tomllib
from collections.abc import Iterator
from functools import cache
from hashlib import sha256
from pathlib import Path

import msgspec

from lab.daemons.agents import ROOT, Daemon
from tests.harness.json_keys import missing
from tests.harness.recorded.client import Outcome, RecordingClient
from tests.harness.recorded.programs import run_programs
from tests.harness.releases import BASELINE

PROMISES = ROOT / "tests/promises"
RECORDING = PROMISES / "recording.jsonl"
STEPS = [
    Path(__file__).with_name(name)
    for name in ("programs.py", "owner.py", "attachments.py", "access.py")
]
VARYING = re.compile(r"\(state\)|^coeld (model list|bench) .*--json")
"""These replies depend on the machine, so a value may be null, and a list empty."""

Loss = tuple[str, str]
"""Holds a step, and what its reply has lost."""


def replay(daemon: Daemon, model: str) -> list[Loss]:
    """Run the recorded programs on any daemon that serves this chat model as its default, with a
    context of at least 1,024 tokens. Returns the losses that changes.toml does not list."""
    client = RecordingClient(daemon)
    run_programs(client, model)
    return unlisted_losses(client.outcomes)


def save(outcomes: dict[str, Outcome]) -> None:
    lines = msgspec.json.Encoder().encode_lines(outcomes.items())
    RECORDING.write_bytes(_header(lines) + b"\n" + lines)


@cache
def load() -> dict[str, Outcome]:
    header, _, lines = RECORDING.read_bytes().partition(b"\n")
    assert header == _header(lines), "a step or a recording was edited: run scripts/record"
    return dict(msgspec.json.Decoder(tuple[str, Outcome]).decode_lines(lines))


def _header(lines: bytes) -> bytes:
    digest = sha256(b"".join(map(Path.read_bytes, STEPS)) + lines).hexdigest()
    return msgspec.json.encode({"commit": BASELINE, "sha256": digest})


def losses(outcomes: dict[str, Outcome]) -> Iterator[Loss]:
    for step, now in outcomes.items():
        yield from ((step, what) for what in _lost(step, load()[step], now))


def listed_losses() -> list[Loss]:
    """In these, `*` stands for any text."""
    changes = tomllib.loads((PROMISES / "changes.toml").read_text()).values()
    return [tuple(loss) for change in changes for loss in change.get("losses", ())]


def covers(listed: Loss, loss: Loss) -> bool:
    patterns = (re.escape(text).replace(r"\*", ".*") for text in listed)
    return all(map(re.fullmatch, patterns, loss))


def unlisted_losses(outcomes: dict[str, Outcome]) -> list[Loss]:
    listed = listed_losses()
    return [loss for loss in losses(outcomes) if not any(covers(one, loss) for one in listed)]


def _lost(step: str, then: Outcome, now: Outcome) -> list[str]:
    """A release promises nothing for a valid request that it could not answer."""
    found = {*now.keys}
    if then.is_unknown and "(refused" not in step:
        return []
    if VARYING.search(step) and not now.failed:
        empty = tuple(_empty_containers(found))
        return [key for key in missing(then.keys, found) if not key.startswith(empty)]
    if then.failed and not now.failed and "(refused" not in step:
        return []
    if now.status != then.status:
        return [f"status {then.status}, now {now.status}"]
    nulls = {key for key in then.keys if key.endswith(": any")}
    return sorted({*then.keys} - nulls - found) + missing(nulls, found)


def _empty_containers(keys: set[str]) -> Iterator[str]:
    """Yield the prefixes of what an empty list or a null would otherwise hold."""
    paths = {key.partition(": ")[0] for key in keys}
    for path, _, kind in (key.partition(": ") for key in keys):
        is_null = kind == "any" and f"{path}: object" not in keys
        if (is_null or kind == "list") and f"{path}[]" not in paths:
            yield from (f"{path}[]", f"{path}.")
