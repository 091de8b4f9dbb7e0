"""Requests that end for one reason share no exception."""

import pytest

from coeld.agent.engine_link.engine_requests import PendingRequests
from coeld.errors import NotCovered
from coeld.wire.ipc.commands import RunEncoder


@pytest.mark.parametrize("how", ["fail_all", "cancel_all", "cancel_movable"])
def test_each_request_gets_an_error_of_its_own(how: str) -> None:
    requests, cause = PendingRequests(lambda _command: None), NotCovered("it is off.", 7)
    commands = [RunEncoder(ident, "bert", ["a"], True, "", 0) for ident in "12"]
    with requests.start(commands[0]) as first, requests.start(commands[1]) as second:
        getattr(requests, how)(cause)
        errors = first.get_nowait(), second.get_nowait()
    assert len({*map(id, (*errors, cause))}) == 3
    assert {(type(e), str(e), e.missing_bytes) for e in errors} == {(NotCovered, "it is off.", 7)}
