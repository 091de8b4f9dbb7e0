"""The search for schedules on a tiny model, and what requests get before and after it."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from coeld.engine.core.prompt_images import PlacedImage, PromptImages
from coeld.engine.core.request import Request
from coeld.engine.core.sampler import top_tokens
from coeld.engine.model.batch import ImageSpan, Pruning
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning import search
from coeld.engine.serving.pruning.pruner import Pruner, stored_schedules
from coeld.engine.serving.text.tokenizer import Context
from coeld.errors import NotCovered
from coeld.store.store import Store
from coeld.wire.pruning import PruningState, Schedule
from lab.engines.span_devices import HIGH, LOW, A, B, Device, gathered
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder

SCHEDULES = Schedule(0.01, (3, 3)), Schedule(0.02, (3, 1)), Schedule(0.05, (2, 0))


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    made = Store(tmp_path_factory.mktemp("store"))
    for name, family in ("m", "olmoe"), ("dense", "llama"):
        folder = write_folder(tmp_path_factory.mktemp(name), family, max_position_embeddings=4096)
        import_file(made, folder, name)
    return made


@pytest.fixture
def model(store) -> OpenModel:
    (opened := OpenModel(store.manifest("m"), store)).hold_everything()
    return opened


def pruner_of(model: OpenModel, folder: Path, context: int = 256) -> tuple[Pruner, list]:
    model.context, reports = Context(context, "", ""), []
    return Pruner(model, folder, reports.append), reports


def applied(pruner: Pruner, kl_budget: float, length: int = 100, **fields) -> Request:
    request = Request("r", [7] * length, 1, TokenCollector(), kl_budget=kl_budget, **fields)
    pruner.apply(request)
    return request


def complete_search(model: OpenModel, pruner: Pruner) -> None:
    while pruner.advance():
        finish(model)


def searched(model: OpenModel, folder: Path) -> list[PruningState]:
    pruner, reports = pruner_of(model, folder)
    assert "being measured between requests, 0 % done" in applied(pruner, 0.03).unpruned_reason
    complete_search(model, pruner)
    return reports


def test_the_schedules_are_the_same_alone_after_interruptions_and_on_two_halves(
    store, model, tmp_path
) -> None:
    *progress, result = undisturbed = searched(model, tmp_path / "alone")
    percents = [each.search_percent for each in progress]
    assert percents == sorted(percents)
    assert (percents[0], percents[-1] > 95, result.search_percent) == (0, True, None)
    assert [each.kl_budget for each in result.schedules] == [*search.BUDGETS]
    assert sum(result.schedules[-1].experts) < 6
    assert pruner_of(model, tmp_path / "alone")[1] == [result], "they are kept"
    assert not model.kv.pinned_bytes()

    with (
        closing(Device(model.manifest, store, A, LOW)) as first,
        closing(Device(model.manifest, store, B, HIGH)) as second,
    ):
        assert searched(gathered([first, second])[0].model, tmp_path / "group")[-1] == result

    activity = model.local.activity
    pruner, reports = pruner_of(model, tmp_path / "interrupted")
    applied(pruner, 0.03)
    while pruner.advance():
        model.scheduler.turn()
        activity.mark("a request", len(reports) % 5 == 0)
        finish(model)
        activity.mark("a request", False)
        activity._quiet_at_s = 0
    assert len(reports) > len(undisturbed), "interrupted measurements are repeated"
    assert reports[-1] == result


def test_a_long_prompt_adds_attention_to_stored_schedules(model, tmp_path) -> None:
    pruner, reports = pruner_of(model, tmp_path, 4096)
    pruner.adopt(stored := (Schedule(0.01, (3, 3)), Schedule(1, (3, 1))))
    applied(pruner, 1)
    assert not pruner.advance()
    assert applied(pruner, 1, 3200).pruning == Pruning(4, 3100, bytes([3, 1]))
    complete_search(model, pruner)
    assert all(each.schedules for each in reports), "the swarm keeps them meanwhile"
    pruner.adopt(stored)
    assert stored_schedules(tmp_path, model.manifest.hash) == pruner.schedules
    assert [each[:2] for each in pruner.schedules] == [each[:2] for each in stored]

    short, long = (applied(pruner, 1, n, cache_prompt=True) for n in (100, 2100))
    assert short.pruning.page_percent == 0 < long.pruning.page_percent
    finish(model, short), finish(model, long)
    assert long.stats.reused == 100
    images = PromptImages([PlacedImage(ImageSpan(9, 2, 2), b"")], lambda *_: [])
    assert applied(pruner, 1, 2100, images=images).pruning.page_percent == 0


def test_the_search_for_attention_follows_that_for_experts(model, tmp_path) -> None:
    pruner, _reports = pruner_of(model, tmp_path, 4096)
    applied(pruner, 0.03, 3000)
    pruner.adopt(SCHEDULES)
    assert pruner.advance()
    assert len(model.scheduler.active[0].prompt) > 3000


def test_a_dense_model_prunes_the_attention_of_long_prompts(store, tmp_path) -> None:
    (model := OpenModel(store.manifest("dense"), store)).hold_everything()
    pruner, _reports = pruner_of(model, tmp_path, 4096)
    assert "being measured" in applied(pruner, 0.2, 3000).unpruned_reason
    complete_search(model, pruner)
    restarted, _reports = pruner_of(model, tmp_path, 4096)
    pruning = applied(restarted, 0.2, 3000).pruning
    assert (pruning.experts, pruning.page_percent > 0) == (b"", True)
    short = applied(restarted, 0.2, 1000)
    assert (short.pruning, short.transfer_budget) == (None, 0.2)


def test_a_search_that_fails_begins_again_with_the_next_request(model, tmp_path) -> None:
    pruner, reports = pruner_of(model, tmp_path)
    applied(pruner, 0.03)
    assert pruner.advance()
    model.scheduler.fail_all(NotCovered("a device has left", 0))
    assert (pruner.advance(), pruner.advance(), reports[-1]) == (False, False, PruningState())
    applied(pruner, 0.03)
    assert pruner.advance()


def test_schedules_from_the_swarm_end_the_search_and_all_agree_on_one(model, tmp_path) -> None:
    pruner, reports = pruner_of(model, tmp_path)
    applied(pruner, 0.03)
    for schedules in (Schedule(0.001, (1, 1, 1)),), SCHEDULES[1:], SCHEDULES, SCHEDULES[1:]:
        pruner.adopt(schedules)
    assert [each.schedules for each in reports] == [SCHEDULES[1:], SCHEDULES]
    assert stored_schedules(tmp_path, model.manifest.hash) == SCHEDULES
    assert not pruner.advance()


def test_a_request_gets_the_schedule_within_its_budget_or_a_reason(model, tmp_path) -> None:
    pruner, _reports = pruner_of(model, tmp_path)
    exact = applied(pruner, 0.0)
    assert (exact.pruning, exact.unpruned_reason, pruner.advance()) == (None, "", False)
    pruner.adopt(SCHEDULES)
    assert applied(pruner, 0.049).pruning == Pruning(4, 68, bytes([3, 1]))
    assert applied(pruner, 0.049, 4000).pruning == Pruning(4, 3875, bytes([3, 1]))
    assert applied(pruner, 0.05, 4000).pruning.experts == bytes([2, 0])
    assert applied(pruner, 0.003, 4000).transfer_budget == applied(pruner, 0.001).transfer_budget
    assert applied(pruner, 0.05).chunk_scale == 2
    assert "too short" in applied(pruner, 0.05, 36).unpruned_reason
    for budget in 0.001, 0.01:
        request = applied(pruner, budget)
        assert (request.pruning, "budget" in request.unpruned_reason) == (None, True)


def test_image_tokens_are_pruned_with_what_fused_frames_leave_of_the_budget(
    model, tmp_path
) -> None:
    pruner, _reports = pruner_of(model, tmp_path)
    pruner.adopt(SCHEDULES)
    prompt = [7] * 9 + model.text.ids_of(["<|im_end|>"]) * 9 + [7] * 82
    placed = [PlacedImage(ImageSpan(start, 2, 2), b"") for start in (9, 14)]
    images = PromptImages(placed, lambda *_: [])
    pruner.apply(
        request := Request("r", prompt, 1, TokenCollector(), kl_budget=0.12, images=images)
    )
    assert request.pruning == Pruning(4, 68, bytes([3, 1]), frozenset({13}))


def test_pruned_pages_serve_longer_prompts_but_no_unpruned_one(
    model, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr("coeld.engine.core.request.LONG_PROMPT_TOKENS", 105)
    pruner, _reports = pruner_of(model, tmp_path)
    pruner.adopt(SCHEDULES)
    first, pruned, unpruned = (applied(pruner, 0.02, n, cache_prompt=True) for n in (100, 110, 30))
    for request in first, pruned, unpruned:
        finish(model, request)
    assert (pruned.unpruned_reason, pruned.stats.reused) == ("", 100)
    assert unpruned.unpruned_reason
    assert unpruned.stats.reused == 0


def test_control_tokens_are_not_pruned(model, tmp_path) -> None:
    pruner, _reports = pruner_of(model, tmp_path)
    pruner.adopt(SCHEDULES)
    prompt = [7] * 100
    prompt[20], prompt[41] = model.text.ids_of(["<|im_end|>", "<|im_start|>"])
    pruner.apply(request := Request("r", prompt, 1, TokenCollector(), kl_budget=0.05))
    finish(model, request)
    assert request.pruning.exact == {20, 41}
    assert request.stats.pruned_tokens == 100 - search.FIRST_TOKENS - search.LAST_TOKENS - 2


def test_no_search_begins_where_it_cannot_end(model, tiny, tiny_store, tmp_path) -> None:
    for each, context, why in (model, 200, "context"), (OpenModel(tiny, tiny_store), 256, "routed"):
        pruner, _reports = pruner_of(each, tmp_path, context)
        assert why in applied(pruner, 0.03).unpruned_reason
        assert not pruner.advance()


def test_schedules_with_rows_replace_older_ones_and_share_no_pages_with_them(
    model, tmp_path
) -> None:
    pruner, _reports = pruner_of(model, tmp_path)
    pruner.adopt(old := (Schedule(0.02, (3, 1), 0),))
    finish(model, applied(pruner, 0.02, cache_prompt=True))
    new = (Schedule(0.02, (3, 1), None, (0, 50), (0, 70), (4, 20)),)
    for schedules in (new[0]._replace(rounding=(4,)),), new, old:
        pruner.adopt(schedules)
    finish(model, request := applied(pruner, 0.02, cache_prompt=True))
    assert (pruner.schedules, request.stats.reused) == (new, 0)
    images = PromptImages([PlacedImage(ImageSpan(9, 2, 2), b"")], lambda *_: [])
    assert applied(pruner, 0.02, images=images).pruning == Pruning(4, 68, bytes([3, 1]))


def test_a_stored_file_opens_and_a_damaged_or_outdated_one_counts_as_missing(tmp_path) -> None:
    sample = Path(__file__).parents[4] / "samples/pruning-3"
    assert stored_schedules(sample, "0123abcd") == (
        Schedule(0.01, (8, 7, 4)),
        Schedule(0.03, (8, 5, 0)),
    )
    assert stored_schedules(sample, "4567cdef") == (
        Schedule(0.03, (8, 5, 3), 4, (0, 0, 80), (0, 20, 95), (4, 9, 64)),
    )
    text = (sample / "0123abcd.json").read_text()
    outdated = (sample.with_name("pruning-2") / "0123abcd.json").read_text()
    for damaged in text[:50], text.replace("7", "-7"), outdated:
        (tmp_path / "0123abcd.json").write_text(damaged)
        assert stored_schedules(tmp_path, "0123abcd") == ()


def test_the_divergence_over_the_top_tokens_is_nearly_that_over_all() -> None:
    rng = np.random.default_rng(0)
    exact = rng.normal(0, 5, 50_000).astype(np.float32)
    other = exact + rng.normal(0, 0.3, len(exact)).astype(np.float32)
    p, q = (np.exp(x, dtype=float) / np.exp(x, dtype=float).sum() for x in (exact, other))
    prediction = search.TopTokens.of(exact, top_tokens(exact, search.TOP_TOKENS))
    assert prediction.divergence(other) == pytest.approx(p @ np.log(p / q), rel=0.05)
    assert prediction.divergence(exact) == 0
