"""Marks tests of the KV cache whose subject does not depend on the kinds of layers."""

import pytest

from tests.harness.tiny_stores import CACHE_FAMILIES

_MARKS = pytest.mark.slow, pytest.mark.full
first_family = pytest.mark.parametrize(
    "tiny_store",
    [CACHE_FAMILIES[0], *(pytest.param(name, marks=_MARKS) for name in CACHE_FAMILIES[1:])],
    indirect=True,
)
"""The first family has both attention and recurrent state. The others need `--full`."""
