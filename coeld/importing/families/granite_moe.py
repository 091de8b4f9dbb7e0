"""Granite-MoE, without and with a shared expert: llama with routed experts and four multipliers.

A softmax over the chosen experts' logits, which is a softmax over all, renormalised. What attention
and experts add to the residual is multiplied by `residual_multiplier`, logits are divided by
`logits_scaling`: both are folded into weights. Hugging Face keeps gate and up of all experts of a
layer in one tensor, gate's rows first.
"""

from coeld.common.store.shape import Routing
from coeld.importing.families.family import Expert, Family, Source, Traits
from coeld.importing.families.settings import Settings


def read(settings: Settings) -> Traits:
    shared = settings.value("shared_intermediate_size", "expert_shared_feed_forward_length")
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
        routing=Routing("softmax", renormalise=True),
        experts=settings.count("num_local_experts", "expert_count"),
        top_k=settings.count("num_experts_per_tok", "expert_used_count"),
        shared_width=settings.count("shared_intermediate_size", "expert_shared_feed_forward_length")
        if shared
        else 0,
        router="block_sparse_moe.router.layer",
    )


def expert(h: int, traits: Traits, index: int) -> Expert:
    return _block("block_sparse_moe", h, traits.width, (traits.experts,), index)


def shared(h: int, traits: Traits) -> Expert:
    return _block("shared_mlp", h, traits.shared_width)


def _block(
    name: str, h: int, width: int, experts: tuple[int, ...] = (), index: int | None = None
) -> Expert:
    both = (f"{name}.input_linear.weight", (*experts, 2 * width, h), index)
    return {
        "gate": Source(*both, lambda rows: rows[:width]),
        "up": Source(*both, lambda rows: rows[width:]),
        "down": Source(f"{name}.output_linear.weight", (*experts, h, width), index),
    }


FAMILY = Family("granitemoe", "granitemoe", read, expert, shared)
SHARED = Family("granitemoeshared", "granitemoe", read, expert, shared)
