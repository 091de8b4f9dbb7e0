"""The hash of n-grams equals transformers', and a slow oracle in Python's integers."""

from itertools import accumulate
from random import Random

import pytest
from msgspec.structs import replace

from coeld.engine.model.ngrams.hashing import row_ids
from coeld.store.ngram_table import NgramTable
from lab.sizes import sized

EOS, IMAGE, TURN_END, VOCAB = 248_044, 248_056, 248_046, 248_320
ABOVE = 19, 79, 103, 121, 139, 141, 169, 189, 223, 229, 247, 253, 261, 271, 303, 339
PRIMES = tuple(10**7 + above for above in ABOVE)
TABLE = NgramTable(
    multipliers=(23703573157769, 20109073645365, 8052911324071),
    head_rows=PRIMES,
    head_offsets=(0, *accumulate(PRIMES[:-1])),
    eos_token=EOS,
    dim=128,
    type="IQ4_NL",
    row_bytes=72,
    part_pages=1 << 14,
    parts=(),
)


def oracle(table: NgramTable, tokens: list[int], at: int) -> list[int]:
    reach, window = len(table.multipliers) - 1, [tokens[at]]
    for back in range(1, reach + 1):
        ended = at < back or EOS in tokens[at - back : at]
        window.append(EOS if ended else tokens[at - back])
    ids = []
    for head, (rows, offset) in enumerate(zip(table.head_rows, table.head_offsets, strict=True)):
        mixed = 0
        for place in range(2 + head * reach // table.heads):
            mixed ^= window[place] * table.multipliers[place]
        ids.append(mixed % rows + offset)
    return ids


def test_the_rows_are_those_of_transformers() -> None:
    """From Qwen4MoeTextNGramEmbedding of transformers 5.27.1, with 10 million rows a head."""
    ids = row_ids(TABLE, [], [9707, VOCAB - 1, EOS, IMAGE, IMAGE, TURN_END, 11])
    assert ids[:, [0, 7, 8, 15]].tolist() == [
        [3759915, 72350923, 87531061, 150053842],
        [5930478, 76869278, 81886392, 158967257],
        [3168473, 78852240, 84361909, 154768465],
        [2367000, 78641587, 83066803, 154476692],
        [5009395, 79625351, 83712751, 150729927],
        [5064300, 75215064, 84317761, 152071826],
        [2932332, 78882379, 84789842, 157836928],
    ]


@pytest.mark.parametrize("seed", range(sized(3, 12)))
def test_any_chunk_of_a_sequence_has_the_rows_of_the_oracle(seed: int) -> None:
    rng, size = Random(seed), 2 + seed % 3
    multipliers = tuple(rng.randrange(1, (1 << 63) // VOCAB) for _ in range(size))
    heads = {"head_rows": PRIMES[:12], "head_offsets": TABLE.head_offsets[:12]}
    table = replace(TABLE, multipliers=multipliers, **heads)
    tokens = [rng.choice([EOS, VOCAB - 1, *rng.sample(range(VOCAB), 3)]) for _ in range(60)]
    for first in range(len(tokens)):
        stop = rng.randint(first + 1, len(tokens))
        wanted = [oracle(table, tokens, at) for at in range(first, stop)]
        assert row_ids(table, tokens[:first], tokens[first:stop]).tolist() == wanted, seed
