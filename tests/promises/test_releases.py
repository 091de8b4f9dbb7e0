"""No status, field, type or exit code of the last release is lost, except as changes.toml lists."""

from pathlib import Path

import pytest

from coeld.agent.api.server.sockets import V1_ROUTES
from coeld.ui.cli import COMMANDS
from tests.harness.recorded import recordings
from tests.harness.recorded.client import Outcome
from tests.harness.recorded.scene import play

pytestmark = pytest.mark.swarm


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("releases")


@pytest.fixture(scope="module")
def outcomes(folder: Path) -> dict[str, Outcome]:
    return play(folder)


def test_replies_keep_all_that_the_release_had(outcomes: dict[str, Outcome]) -> None:
    lost = recordings.unlisted_losses(outcomes)
    assert not lost, "\n".join(map(" | ".join, lost))


def test_only_the_steps_that_expect_an_error_fail(outcomes: dict[str, Outcome]) -> None:
    failed = [step for step, one in outcomes.items() if one.failed and "(refused" not in step]
    assert {*failed} <= {step for step, _ in recordings.listed_losses()}


def test_every_listed_loss_still_occurs(outcomes: dict[str, Outcome]) -> None:
    losses = [*recordings.losses(outcomes)]
    for listed in recordings.listed_losses():
        assert any(recordings.covers(listed, loss) for loss in losses), listed


def test_every_route_and_command_has_a_step(folder: Path, outcomes: dict[str, Outcome]) -> None:
    routes = (folder / "first/routes.txt").read_text().replace(":path}", "}").splitlines()
    steps = {" ".join(step.split()[:2]) for step in outcomes}
    assert {*routes, *(f"coeld {command}" for command in COMMANDS)} <= steps
    assert {*V1_ROUTES} <= {step.split("/")[1] for step in steps if "/" in step}


def test_the_recording_has_a_call_an_image_and_a_refused_key() -> None:
    steps = recordings.load()
    for step in "POST /api/chat (call)", "POST /api/chat (call, stream)":
        assert "message.tool_calls[].function.arguments.room: text" in steps[step].keys
    assert steps["POST /v1/chat/completions (image)"].status == 200
    assert steps["POST /v1/chat/completions (refused missing key, TCP)"].status == 401


def test_the_comparison_finds_a_lost_field_and_a_changed_status() -> None:
    chat, tags = "POST /v1/chat/completions (minimal)", "GET /api/tags"
    then = recordings.load()
    kept = [key for key in then[chat].keys if key != "choices: list"]
    now = {chat: Outcome(200, kept), tags: Outcome(400, then[tags].keys)}
    assert [*recordings.losses(now)] == [(chat, "choices: list"), (tags, "status 200, now 400")]
