"""Prunes the prompts of `coeld eval kl` as a daemon would with a KL budget."""

from collections.abc import Callable, Sequence
from pathlib import Path

from coeld.engine.core.request import Request
from coeld.engine.model.batch import Pruning
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.engine.serving.text.tokenizer import Context


class PromptPruning:
    """Searches for the model's schedules first, if there are none."""

    def __init__(
        self, model: OpenModel, kl_budget: float, folder: Path, progress: Callable[[int], None]
    ) -> None:
        """`folder` has the stored schedules. `progress` gets the percentage of a search."""
        model.context = Context(model.manifest.shape.context_max, "", "")
        self._model, self._kl_budget, self._progress = model, kl_budget, progress
        self._pruner = Pruner(model, folder, lambda _state: None)
        self.unpruned_reason = ""
        """Says why the last prompt was not pruned, if so."""

    def of(self, prompt: Sequence[int]) -> Pruning | None:
        """Return a pruning that includes the rounding of activations between devices."""
        request = self._applied(prompt)
        if self._pruner.search:
            while self._pruner.advance():
                finish(self._model)
                self._progress(self._pruner.search.percent)
            request = self._applied(prompt)
        self.unpruned_reason = request.unpruned_reason
        if request.unpruned_reason or request.pruning is None:
            return None
        return request.pruning._replace(simulated=True)

    def _applied(self, prompt: Sequence[int]) -> Request:
        request = Request("eval", [*prompt], 1, TokenCollector(), kl_budget=self._kl_budget)
        self._pruner.apply(request)
        return request
