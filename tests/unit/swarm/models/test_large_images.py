"""The members' budgets decide the size of large images, and the verdict says if they reduce it."""

import pytest
from msgspec.structs import replace

from coeld.ids import ModelHash, NodeId
from coeld.store import image_sizes
from coeld.store.image_sizes import FULL_HD_PIXELS, large_image_costs
from coeld.store.shape import BlobRef
from coeld.store.vision import Tower, Vision
from coeld.swarm.models.large_images import large_image_limit
from coeld.wire.demand import Installed, Release
from coeld.wire.records import DeviceRecord, ModelRecord, read_record
from tests.harness.towers import E2B, QWEN, SMOLVLM
from tests.harness.verdicts import status_of, verdict_of

GB = 10**9
HALF = FULL_HD_PIXELS // 2


@pytest.fixture(autouse=True)
def attention_is_not_tiled(monkeypatch) -> None:
    monkeypatch.setattr(image_sizes, "_tiles_attention", lambda: False)


def installed(tower: Tower = QWEN) -> Installed:
    costs = large_image_costs(
        Vision(tower, BlobRef(sha256="0" * 64, bytes=GB // 2, tensors=()), ())
    )
    release = Release(1, ModelHash("a" * 64))
    return Installed("seeing", release, lots_bytes=4 * GB, can_see=True, large_images=costs)


def members(model: Installed, *budgets_gb: float) -> list[DeviceRecord]:
    records = (
        DeviceRecord(
            NodeId(f"{at:016x}"), 1, 1, memory_budget_bytes=int(gb * GB), installed=(model,)
        )
        for at, gb in enumerate(budgets_gb)
    )
    return [read_record(record.data) for record in records]


@pytest.mark.parametrize(
    ("tower", "budgets_gb", "limit"),
    [
        (QWEN, [12], (FULL_HD_PIXELS, False)),
        (QWEN, [7], (HALF, True)),
        (QWEN, [4], (0, True)),
        (QWEN, [12, 7], (HALF, True)),  # the larger one may fail
        (QWEN, [12, 12, 1], (FULL_HD_PIXELS, False)),
        (QWEN, [7] * 16, (FULL_HD_PIXELS, False)),  # each holds little of the model
        (E2B, [6], (645_120, False)),
        (E2B, [4.5], (0, True)),
        (SMOLVLM, [0], (FULL_HD_PIXELS, False)),
        (replace(SMOLVLM, pixels_max=512**2), [0], (0, False)),
    ],
)
def test_two_members_must_have_room(tower: Tower, budgets_gb: list[float], limit) -> None:
    model = installed(tower)
    assert large_image_limit(model, members(model, *budgets_gb)) == limit


def test_another_model_takes_room_only_while_it_is_open() -> None:
    model = installed()
    other = Installed("other", Release(1, ModelHash("b" * 64)), lots_bytes=5 * GB)
    member = replace(members(model, 12)[0], installed=(model, other))
    assert large_image_limit(model, [member]) == (FULL_HD_PIXELS, False)
    member = replace(member, models=(ModelRecord(other.release.model),))
    assert large_image_limit(model, [member]) == (HALF, True)


def test_a_member_on_an_older_release_can_continue_every_answer() -> None:
    model = installed()
    older = members(replace(model, large_images=()), 12)
    assert large_image_limit(model, members(model, 12, 12) + older) == (0, False)


@pytest.mark.parametrize(("state", "is_said"), [("open", True), ("closed", False)])
def test_the_verdict_names_an_open_model_whose_images_are_reduced(state: str, is_said) -> None:
    models = status_of({}).to_json()["models"]
    row = {"name": "seeing", "kind": "chat", "default": False, "state": state, "disk_bytes": 1}
    row |= {"devices": [], "running": 0, "waiting": 0, "reduces_images": True}
    verdict = verdict_of({"models": [*models, row]})
    assert verdict.state == "ready"
    assert ("Memory is short, so seeing sees large images" in verdict.summary) == is_said
