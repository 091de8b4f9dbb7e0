"""Commands read the status of the previous release, and the structs keep its JSON as it is.

The sample has two answers of a real daemon: its first, and one after a request to two devices.
"""

import json
from pathlib import Path

import pytest

from coeld.errors import FrameError
from coeld.host import daemon_client
from coeld.ui.cli import main
from coeld.wire.status import DaemonStatus

SAMPLE = Path(__file__).parents[2] / "samples/status-0.6.0.jsonl"


def answers():
    return [json.loads(line) for line in SAMPLE.read_text().splitlines()]


def leaves(value, path=()):
    """Yield each path with its JSON text, which tells 0 from 0.0 and {} from null."""
    if value and isinstance(value, dict | list | tuple):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(inner, (*path, key))
    else:
        yield path, json.dumps(value)


def test_no_value_of_the_previous_release_is_lost():
    for sent in answers():
        sent["engine"]["stats"].pop("costs", None)  # it was always empty
        kept = dict(leaves(DaemonStatus.from_json(sent).to_json()))
        assert {path: text for path, text in leaves(sent) if kept.get(path) != text} == {}


def test_the_status_command_shows_an_older_daemon(monkeypatch, capsys):
    sent = answers()[-1]
    monkeypatch.setattr(daemon_client, "get_json", lambda *_: sent)
    assert main(["status", "--verbose", "--socket", "unused"]) == 0
    shown = capsys.readouterr().out
    assert shown.startswith("ready: ")
    assert "tiny: 2 layers, 100 % loaded" in shown
    assert "kitchen" in shown


def test_an_engine_that_has_not_reported_has_empty_objects():
    sent = answers()[-1]
    sent["engine"] |= {"stats": {}, "kernels": {}}
    status = DaemonStatus.from_json(sent)
    assert status.engine.stats is None
    engine = status.to_json()["engine"]
    assert (engine["stats"], engine["kernels"]) == ({}, {})


def test_unknown_keys_are_ignored_and_wrong_types_are_explained():
    sent = answers()[-1]
    assert DaemonStatus.from_json(sent | {"future": 1}) == DaemonStatus.from_json(sent)
    with pytest.raises(FrameError, match=r"\$\.engine.*restart it"):
        DaemonStatus.from_json(sent | {"engine": 7})
