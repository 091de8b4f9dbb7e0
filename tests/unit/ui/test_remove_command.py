"""`coeld remove --gone` asks at a terminal before it removes a running device."""

import io

import pytest

from coeld.agent.joining.removal import Removal, select
from coeld.agent.joining.roster import RosterEntry
from coeld.ui.cli import main
from coeld.ui.commands import remove


@pytest.mark.parametrize(("typed", "status"), [("\n", 1), ("y\n", 0), (None, 0)])
def test_only_a_person_is_asked_about_a_running_device(monkeypatch, capsys, typed, status) -> None:
    def daemon(_socket, _path, body):
        (removed,), _ = select(Removal(**body), [RosterEntry("0" * 16, "garage", 0)], [], ())
        return {"removed": removed.name, "renewed": [], "missed": []}

    stdin = io.StringIO(typed)
    stdin.isatty = lambda: typed is not None
    monkeypatch.setattr("sys.stdin", stdin)
    monkeypatch.setattr(remove, "post_json", daemon)
    assert main(["remove", "garage", "--gone"]) == status
    assert ("Remove it anyway?" in capsys.readouterr().err) == (typed is not None)
