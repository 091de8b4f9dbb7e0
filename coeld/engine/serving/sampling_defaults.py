"""Fills in the sampling options that a request leaves open."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from coeld.engine.core.sampler import Sampling
from coeld.store.catalogue_files import makers_sampling
from coeld.store.manifest import Manifest
from coeld.wire.requests import USUAL_SAMPLING, GenerationRequest


def recommended_for(
    ask: GenerationRequest, manifest: Manifest, reasons: bool
) -> Mapping[str, float]:
    """Return the catalogue's values for this mode, or else those of the model's files. Code that is
    filled in has to repeat its names, so it gets no presence penalty."""
    values = makers_sampling(manifest.source, reasons) or manifest.sampling
    return values | {"presence_penalty": 0.0} if ask.fills_middle else values


def sampling_of(
    ask: GenerationRequest, recommended: Mapping[str, float], suppressed: tuple[int, ...] = ()
) -> Sampling:
    """Take each option from the field of the same name in the request, else from the model's
    recommendation, else from USUAL_SAMPLING, else from its default."""
    defaults = {**USUAL_SAMPLING, **recommended}
    options: dict[str, Any] = {}
    for option in fields(Sampling):
        if (value := getattr(ask, option.name)) is not None:
            options[option.name] = value
        elif option.name in defaults:
            options[option.name] = defaults[option.name]
    options["top_k"] = int(options["top_k"])  # a manifest stores it as a float
    options["logit_bias"] = {**ask.logit_bias, **dict.fromkeys(suppressed, float("-inf"))}
    return Sampling(**options)
