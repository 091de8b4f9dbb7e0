"""Granite-MoE, without and with a shared expert: Granite with routed experts.

A softmax over the chosen experts' logits, which is a softmax over all, renormalised. Hugging Face
keeps gate and up of all experts of a layer in one tensor, gate's rows first.
"""

from dataclasses import replace

from coeld.common.store.shape import Routing
from coeld.importing.families import granite
from coeld.importing.families.family import Expert, Family, Traits
from coeld.importing.families.settings import Settings


def read(settings: Settings) -> Traits:
    shared = settings.value("shared_intermediate_size", "expert_shared_feed_forward_length")
    return replace(
        granite.read(settings),
        routing=Routing("softmax", renormalise=True),
        experts=settings.count("num_local_experts", "expert_count"),
        top_k=settings.count("num_experts_per_tok", "expert_used_count"),
        shared_width=settings.count("shared_intermediate_size", "expert_shared_feed_forward_length")
        if shared
        else 0,
        router="block_sparse_moe.router.layer",
    )


def expert(h: int, traits: Traits, index: int) -> Expert:
    return granite.fused_block("block_sparse_moe", h, traits.width, (traits.experts,), index)


def shared(h: int, traits: Traits) -> Expert:
    return granite.fused_block("shared_mlp", h, traits.shared_width)


FAMILY = Family("granitemoe", "granitemoe", read, expert, shared)
SHARED = Family("granitemoeshared", "granitemoe", read, expert, shared)
