"""Granite, dense: Llama with four multipliers.

Those of the residual and of the logits are folded into weights.
"""

from coeld.importing.families.family import DENSE, Family, Traits
from coeld.importing.families.settings import Settings


def read(settings: Settings) -> Traits:
    return Traits(
        biases=settings.attention_biases(),
        permuted=True,
        # GGUF's attention.scale 0 or absent: llama.cpp takes 1 / sqrt(head_dim).
        attention_scale=settings.number("attention_multiplier", "attention.scale", 1.0)
        if not settings.gguf or settings.value("", "attention.scale")
        else None,
        embedding_scale=settings.number("embedding_multiplier", "embedding_scale", 1.0),
        residual_scale=settings.number("residual_multiplier", "residual_scale", 1.0),
        logits_scale=1 / settings.number("logits_scaling", "logit_scale", 1.0),
        width=settings.count("intermediate_size", "feed_forward_length"),
    )


FAMILY = Family("granite", "granite", read, DENSE)
