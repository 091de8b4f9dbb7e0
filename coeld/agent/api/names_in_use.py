"""Remembers by which aliases the open models have been asked for, for Ollama's /api/ps."""

from coeld.agent.catalogue.models import Models
from coeld.importing.sources.names import alias_name
from coeld.wire.demand import Installed


class NamesInUse:
    def __init__(self, models: Models) -> None:
        self._models = models
        self._aliases: dict[str, str] = {}
        """Maps each alias that was used to its model."""

    def add(self, wanted: str | None, model: Installed) -> None:
        """Call this before a request that has found `model` by the name `wanted` opens it."""
        self._aliases = self._current()
        if wanted and self._models.aliases().get(alias := alias_name(wanted)) == model.name:
            self._aliases[alias] = model.name

    def listing(self) -> list[tuple[Installed, str]]:
        """List the open models, and each again under its aliases in use, with its own name."""
        models, aliases = self._models, self._current()
        names = {m.name: m.name for m in models.installed() if models.state(m.name) != "closed"}
        return [
            (model, own_name)
            for model in models.listing()
            if (own_name := names.get(model.name) or aliases.get(alias_name(model.name)))
        ]

    def _current(self) -> dict[str, str]:
        """Leave out the aliases that have changed, and those of models that have closed."""
        return {
            alias: name
            for alias, name in self._aliases.items()
            if self._models.state(name) != "closed" and self._models.aliases().get(alias) == name
        }
