"""How many tokens a request may have: by the model, the setting and the device's memory."""

from typing import Final

from coeld.common.facts import STATES_PER_REQUEST

SHARED_TOKENS_MAX: Final = 1 << 17
"""Where the setting leaves the context to the model: RoPE tables take 0.5 KB a token."""
CACHE_SHARE: Final = 0.25
"""Of this device's memory: for the longest request, and for prefixes that no request uses."""
TOKENS_MIN: Final = 2048
"""Of the context, however little memory there is."""


def context_tokens(
    model_tokens: int,
    kv_bytes_per_token: int,
    state_bytes: int,
    setting: int,
    memory_bytes: int,
    kv_bits: int = 16,
) -> int:
    """`setting`: engine.context_tokens, 0 for as many as can be; `memory_bytes`: of this device."""
    if setting:
        return min(setting, model_tokens)
    room = int(memory_bytes * CACHE_SHARE) - STATES_PER_REQUEST * state_bytes
    fitting = room * 16 // kv_bits // max(1, kv_bytes_per_token)
    return min(model_tokens, SHARED_TOKENS_MAX, max(fitting, TOKENS_MIN))
