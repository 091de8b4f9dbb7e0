"""Holds the sizes of the trained vision encoders, one for each family."""

from coeld.store.vision import Tower

SMOLVLM = Tower(
    family="idefics3", layers=12, hidden=768, width=3072, patch=16, merge=4,
    pixels_min=512**2, pixels_max=2048**2,
)  # fmt: skip
E2B = Tower(
    family="gemma4", layers=16, hidden=768, width=3072, patch=16, merge=3,
    pixels_min=161_280, pixels_max=645_120,
)  # fmt: skip
"""This is what 0.5.0 has stored for it."""
QWEN = Tower(
    family="qwen3_5", layers=27, hidden=1152, width=4304, patch=16, merge=2,
    pixels_min=256**2, pixels_max=4096**2,
)  # fmt: skip
