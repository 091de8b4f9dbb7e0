"""Attention on a cache of 8 bits against float32, and against itself to the bit."""

import numpy as np
import pytest

from coeld.engine.model import native
from coeld.store.shape import Attention
from lab.models.attention_layers import COUNTS_BYTES, AttentionLayers, Chunk, Pages
from tests.harness.kernels import KERNELS, in_chunks

HIDDEN, TOKENS = 64, 330
ERROR_MAX = 0.02
"""Each of queries, keys, values and probabilities is rounded by less than 1 %."""
MIXERS = (
    Attention(1, 1, 16, 0),
    Attention(6, 2, 64, 100),
    Attention(7, 1, 80, 5),
    Attention(2, 2, 96, 0, value_norm=True),
    Attention(8, 1, 128, 0),
    Attention(4, 2, 256, 0, gated=True),
    Attention(2, 1, 512, 0, keys_as_values=True),
)
X = np.random.default_rng(1).standard_normal((TOKENS, HIDDEN), np.float32)
each_mixer = pytest.mark.parametrize("mixer", MIXERS, ids=lambda mixer: str(mixer.head_dim))


def add_sinks(tensors) -> None:
    tensors["sinks"] = np.linspace(4, -1, 8, dtype=np.float32)


def layer_of(mixer: Attention, bits: int = 8, edit=add_sinks) -> AttentionLayers:
    return AttentionLayers(mixer, HIDDEN, TOKENS, bits, edit=edit)


def error(layer: AttentionLayers, exact: AttentionLayers) -> float:
    found, expected = in_chunks(layer, X) - X, in_chunks(exact, X) - X
    return np.mean(np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1))


@each_mixer
def test_it_is_close_to_float32(mixer) -> None:
    assert 0 < error(layer_of(mixer), layer_of(mixer, 32)) < ERROR_MAX


@pytest.mark.parametrize("where", ["matrix", "norm"])
@pytest.mark.parametrize("channels", [[3, 11], [40]], ids=["RoPE pair", "without RoPE"])
def test_the_balance_removes_key_outliers(where: str, channels: list[int]) -> None:
    def plant(tensors) -> None:
        if where == "norm":
            q, k = tensors["q_norm"], tensors["k_norm"] = np.ones((2, 64), np.float32)
        else:  # only in the second KV head, and not in the gates
            heads = tensors["qkv.w"].reshape(-1, 64, HIDDEN).swapaxes(1, 2)
            q, k = heads[4:8:2], heads[9]
        q[..., channels] /= 100
        k[..., channels] *= 100

    mixer = Attention(4, 2, 64, 0, gated=True)
    layer, exact = layer_of(mixer, 8, plant), layer_of(mixer, 32, plant)
    assert error(layer, exact) < ERROR_MAX
    layer.weights[0].tensors["balance"][:] = 1
    assert error(layer, exact) > 2 * ERROR_MAX


@each_mixer
def test_chunks_and_kernels_change_no_bit(mixer) -> None:
    whole = in_chunks(layer_of(mixer), X)
    for name in KERNELS:
        native.use(name)
        found = in_chunks(layer_of(mixer), X, (1, 2, 63, 65, 254, 257, 258, 321, 329))
        assert np.array_equal(found, whole), name


@pytest.mark.parametrize("left", [0xFF, 0x80, 0x7F])
def test_what_a_page_held_before_changes_no_bit(left: int) -> None:
    pages = Pages(layer := layer_of(MIXERS[1]))
    pages.memory[:, COUNTS_BYTES:] = left
    found = [layer.run(Chunk(pages, at, X[at : at + 33])) for at in range(0, TOKENS, 33)]
    assert np.array_equal(np.concatenate(found), in_chunks(layer, X))


def test_queries_and_keys_of_zeros_attend_evenly() -> None:
    def silence(tensors) -> None:
        tensors["qkv.w"][:32] = 0

    assert error(layer_of(MIXERS[0], 8, silence), layer_of(MIXERS[0], 32, silence)) < ERROR_MAX
