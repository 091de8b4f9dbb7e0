"""Chooses the pruning of an open model's requests, and runs the search when it has no schedules.

Some models' schedules ship with coeld (shipped.py). For any other, the first request with a KL
budget starts the search for experts, and the first long one that for attention. A search runs
whenever this device has no other request. Its result is stored in the state directory under the
model's hash. Schedules are reported to the agent, which gossips them. Of different ones in a swarm,
all devices adopt the same, so that they share their prefix caches.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from math import ceil
from pathlib import Path
from statistics import mean

import msgspec

from coeld.compression.depth import Levels
from coeld.engine.core.request import LONG_PROMPT_TOKENS, Request
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.search import (
    CONTEXT_TOKENS_MIN,
    LONG_CONTEXT_TOKENS,
    METHOD,
    ScheduleSearch,
    can_measure_attention,
    has_routed_experts,
    pruning_of,
)
from coeld.engine.serving.pruning.shipped import shipped_schedules
from coeld.errors import CoeldError
from coeld.host.small_files import read_cached, write_cached
from coeld.ids import ModelHash
from coeld.wire.pruning import PruningState, Schedule, Schedules, preferred

log = logging.getLogger(__name__)


def store_schedules(folder: Path, model: ModelHash, schedules: Schedules) -> None:
    """Write a model's schedules. If that fails, they are measured again after a restart."""
    with suppress(OSError):
        folder.mkdir(exist_ok=True)
    write_cached(folder / f"{model}.json", {"model": model, "method": METHOD}, schedules)


def stored_schedules(folder: Path, model: ModelHash) -> Schedules:
    """Read a model's schedules. There are none if the file is missing, damaged or outdated."""
    value = read_cached(folder / f"{model}.json", {"model": model, "method": METHOD})
    try:
        schedules: Schedules = msgspec.convert(value, Schedules)
    except msgspec.ValidationError:
        return ()
    return schedules


class Pruner:
    """Belongs to the scheduler's thread."""

    def __init__(
        self, model: OpenModel, folder: Path, report: Callable[[PruningState], None]
    ) -> None:
        """`folder` has the stored schedules. `report` is called whenever the state changes."""
        self._model, self._shape, self._report = model, model.manifest.shape, report
        self._folder = folder
        self.search: ScheduleSearch | None = None
        """This is the search that is under way."""
        self.schedules: Schedules = ()
        self._wants_attention = False
        self._load()

    def apply(self, request: Request) -> None:
        """Give a request with a KL budget its pruning, or the reason why it has none."""
        if not request.kl_budget:
            return
        is_long = len(request.prompt) > LONG_PROMPT_TOKENS and not request.images
        request.unpruned_reason = self._obstacle(is_long)
        if request.unpruned_reason:
            return
        top_k = self._shape.top_k // self._shape.slices
        within = [each for each in self.schedules if each.kl_budget <= request.usable_budget]
        schedule = within[-1] if within else Schedule(0, ())
        experts = schedule.experts if min(schedule.experts, default=top_k) < top_k else ()
        percent = (schedule.page_percent or 0) if is_long else 0
        levels = Levels(experts) if request.images else Levels(experts, *schedule.row_tables)
        if not (experts or percent or any(levels.mixer_percents + levels.expert_percents)):
            request.unpruned_reason = "no pruning of this model stays within so small a budget"
            return
        text = self._model.text
        request.pruning = pruning_of(text, request.prompt, levels, percent, request.images)
        request.chunk_scale = ceil(top_k / mean([count for count in experts if count] or [top_k]))
        if request.pruning.stop <= request.pruning.start:
            request.unpruned_reason = "the prompt is too short"

    def advance(self) -> bool:
        """Submit the search's next request, while the scheduler is idle. Return whether there was
        one."""
        if (search := self.search) is None:
            return False
        try:
            request = search.next_request()
        except CoeldError as exc:
            log.warning("the search for pruning schedules ended, and will be repeated: %s", exc)
            self.search = None
            self._report(PruningState(self.schedules))
            return False
        if request is None:
            log.info("pruning schedules for %s are measured", self._model.manifest.name)
            self.search = None
            self.adopt(search.schedules)
            return self.advance()
        self._report(PruningState(self.schedules, search.percent))
        self._model.scheduler.submit(request)
        return True

    def adopt(self, schedules: Schedules) -> None:
        """Use and store these schedules, unless it has some that are preferred."""
        if self._take(schedules):
            store_schedules(self._folder, self._model.manifest.hash, schedules)

    def _load(self) -> None:
        """Shipped schedules go first, since stored ones may be those of an earlier release."""
        manifest = self._model.manifest
        self._take(shipped_schedules(manifest) or stored_schedules(self._folder, manifest.hash))

    def _take(self, schedules: Schedules) -> bool:
        layers = self._shape.layers - 1 if has_routed_experts(self._shape) else 0
        suit_model = {len(each.experts) for each in schedules} == {layers}
        lengths = {len(table) for each in schedules for table in each.row_tables}
        suit_model &= lengths <= {0, layers}
        if not suit_model or preferred([self.schedules, schedules]) == self.schedules:
            return False
        self.schedules, self.search = schedules, None
        self._report(PruningState(schedules))
        if self._is_incomplete:
            self._start_search()
        return True

    @property
    def _is_incomplete(self) -> bool:
        known = self.schedules
        return not known or (self._wants_attention and known[0].page_percent is None)

    def _start_search(self) -> None:
        model = self._model
        if model.manifest.tokenizer and model.context.tokens >= CONTEXT_TOKENS_MIN:
            log.info("measuring pruning schedules for %s between requests", model.manifest.name)
            self.search = ScheduleSearch(model, model.context.tokens, self.schedules)

    def _obstacle(self, is_long: bool) -> str:
        """Return why no schedule can be chosen, if so. Starts a search if that helps."""
        attention = is_long and can_measure_attention(self._shape, self._model.context.tokens)
        if not (attention or has_routed_experts(self._shape)):
            return (
                "the model has no routed experts, and attention is pruned only in text prompts of "
                f"over {LONG_PROMPT_TOKENS} tokens, with a context of {LONG_CONTEXT_TOKENS} or more"
            )
        self._wants_attention |= attention
        if self._is_incomplete:
            self._load()  # the file may have been copied from a faster machine meanwhile
        if self._is_incomplete and self.search is None:
            self._start_search()
        if self.schedules:
            return ""
        if self.search is None:
            return f"measuring the model needs a tokenizer and a context of {CONTEXT_TOKENS_MIN}"
        return f"the model is being measured between requests, {self.search.percent} % done"
