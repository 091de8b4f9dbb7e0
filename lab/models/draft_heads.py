"""The tiny checkpoints that have a draft head, a head that is right by construction, and one that
is right at a set rate."""

import json
import re
import time
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from random import Random

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.core.drafter import Drafter
from coeld.engine.core.request import Request
from coeld.engine.core.sampler import Likely
from coeld.engine.model.draft_head import DraftHeadShare
from coeld.engine.model.limits import Clock
from lab.models.tiny_checkpoints import write_shards, write_tokenizer
from lab.models.tiny_configs import HIDDEN
from lab.models.tiny_hybrids import HYBRIDS, stored, tensors_of, text_of

WITH_HEADS = ("qwen3_5", "qwen3_5_moe", "qwen3_next", "qwen4_moe")
GOLDEN = Path(__file__).parents[2] / "tests/golden/draft_heads.npz"
LENGTH, CHAINED = 80, 3
"""Tokens of the golden sequence; for its last ones the head reads its own hidden states."""
ROWS = [0, 1, 2, 40, 64, *range(LENGTH - CHAINED - 2, LENGTH - 1)]
CYCLE = range(3, 3 + 2 * HIDDEN)
"""The model of `write_predictable` counts through these tokens."""
SILENCED = re.compile(r"(o|out|down|value)_proj|input_mix_weight_up|norm\w*\.weight")
"""With zeros in these, layers add nothing to their input, and norms have weights of one."""


def write_predictable(folder: Path, name: str, mismatch_gain: float, experts: int = 8) -> Path:
    """Writes a checkpoint whose head has the same logits as the model, one token ahead.

    The layers leave the embeddings as they are. Each embedding is a rotation of the one before, and
    the likeliest token is the next one. The head's input is the embedding, plus `mismatch_gain`
    times its difference from the rotated hidden state, turned to point at other tokens. So with a
    gain, the head is right only if it reads the state before its token, and the text is greedy."""
    tensors = {k: w * (not SILENCED.search(k)) for k, w in tensors_of(name).items()}
    for key in [key for key in tensors if re.search(r"mlp\.(gate|experts)\.", key)]:
        tensors[key] = tensors[key].repeat(experts // 8, axis=0)
    turn = np.roll(np.eye(HIDDEN, dtype=np.float32), 1, axis=0)
    turn[0] *= -1
    (embedding,) = (w for key, w in tensors.items() if key.endswith("embed_tokens.weight"))
    embedding[:], tensors["lm_head.weight"][:] = np.sign(embedding), 0
    rng = Random(0)
    for token, following in zip(CYCLE, [*CYCLE[1:], CYCLE[0]], strict=True):
        embedding[following] = turn @ embedding[token]
        tensors["lm_head.weight"][following] = embedding[token] / rng.uniform(7, 9)  # no ties
    away = np.float32(mismatch_gain) * np.linalg.matrix_power(turn, 5)
    halves = {"embedding": np.eye(HIDDEN, dtype=np.float32) + away, "hidden": -away @ turn}
    if "mtp.fc.weight" in tensors:
        tensors["mtp.fc.weight"] = np.hstack([*halves.values()])
    else:
        tensors |= {f"mtp.fc_{part}.weight": w for part, w in halves.items()}
    config = HYBRIDS[name] | {"text_config": text_of(name) | {"num_experts": experts}}
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(config))
    write_shards(folder, stored(tensors))
    write_tokenizer(folder)
    return folder


class Rigged(Drafter):
    """Runs the real head, but replaces its tokens by those of a known text, or by wrong ones."""

    def __init__(self, share: DraftHeadShare, rate: float, clock: Clock = time.monotonic) -> None:
        super().__init__(share, clock)
        self._rate, self._rng = rate, Random(0)
        self._text: Sequence[int] = ()
        self._wrong: set[int] = set()

    def follow(self, text: Sequence[int], positions: range) -> None:
        """Be right at exactly its rate of these positions. The text may still grow."""
        self._text = text
        self._wrong = {*self._rng.sample(positions, round((1 - self._rate) * len(positions)))}

    def _guesser(self, request: Request, vocab: int) -> Callable[[Rows], Likely]:
        guess, positions = super()._guesser(request, vocab), count(len(request.tokens))

        def replaced(logits: Rows) -> Likely:
            at = min(next(positions), len(self._text) - 1)
            return guess(logits)._replace(token=self._text[at] ^ (at in self._wrong))

        return replaced
