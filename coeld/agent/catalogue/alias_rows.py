"""Describes the aliases for the page's dialog of models, under the names that their owner gave."""

from typing import Any

from coeld.agent.catalogue.models import Models


def alias_rows(models: Models) -> list[dict[str, Any]]:
    """`answering` is the target that a request would go to now."""
    answering, default = models.aliases(), [model.name for model in models.listing()[:1]]
    return [
        {
            "name": (name := alias.label or alias.name),
            "targets": alias.targets,
            "answering": answering[alias.name],
            "default": name in default,
        }
        for alias in models.alias_entries()
        if alias.name in answering
    ]
