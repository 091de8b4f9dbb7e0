"""Derives the type of each matrix in a GGUF file from the type in its name, such as Q4_K_M.

Such a name stands for a mixture. The plain ones follow llama.cpp's rules (src/llama-quant.cpp).
Publishers also choose types model by model, above all in UD files. If a file's size is known, the
mixture is therefore adjusted until it has that size; the result is an estimate of its composition.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

BITS: Final = {
    "Q8_0": 8.5, "Q6_K": 6.5625, "Q5_1": 6, "Q5_0": 5.5, "Q5_K": 5.5, "Q4_1": 5, "Q4_0": 4.5,
    "Q4_K": 4.5, "IQ4_NL": 4.5, "NVFP4": 4.5, "IQ4_XS": 4.25, "MXFP4": 4.25, "Q3_K": 3.4375,
    "IQ3_S": 3.4375, "IQ3_XXS": 3.0625, "Q2_K": 2.625, "IQ2_S": 2.5625, "IQ2_XS": 2.3125,
    "Q2_0": 2.25, "IQ2_XXS": 2.0625, "TQ2_0": 2.0625, "IQ1_M": 1.75, "TQ1_0": 1.6875,
    "IQ1_S": 1.5625, "Q1_0": 1.125,
}  # fmt: skip
"""A file has this many bits per weight of each tensor type, scales included."""
SMALL_BLOCKS: Final = {"Q1_0": 128, "Q2_0": 64, "NVFP4": 64} | dict.fromkeys(
    ("Q8_0", "Q5_1", "Q5_0", "Q4_1", "Q4_0", "IQ4_NL", "MXFP4"), 32
)
"""A block of these types has this many weights. The others have 256."""
FALLBACKS: Final = {"Q6_K": "Q8_0", "Q5_K": "Q5_1", "Q4_K": "Q5_0"}
"""Rows that are not whole blocks get these types instead, and otherwise one of 4 bits."""
FLOATS: Final = "BF16", "F16", "F32"
"""An import treats such files like safetensors."""
STEPS: Final = (
    ("Q2_K", "Q3_K", "Q4_K", "Q5_K", "Q6_K", "Q8_0"),
    ("IQ1_S", "IQ1_M", "IQ2_XXS", "IQ2_XS", "IQ2_S", "IQ3_XXS", "IQ3_S", "IQ4_XS", "Q5_K"),
)
"""A mixture is adjusted by moving matrices to a neighbour of their type in these series."""
SIZE_TOLERANCE: Final = 0.002
"""A mixture that is this close to a file's size is not adjusted."""
OUTSIDE: Final = -1
"""This is the layer of the embedding, the head and the n-gram table."""
EXPERT: Final = "gate", "up", "down"


class FileMatrix(NamedTuple):
    """Describes a matrix of a file. It is named as in a manifest, and covers all experts."""

    layer: int
    name: str
    rows: int
    columns: int


Types = dict[tuple[int, str], str]
"""Maps the layer and name of each matrix to its tensor type."""


def _all(_layer: int, _layers: int) -> bool:
    return True


def _first_eighth(layer: int, layers: int) -> bool:
    return layer < layers // 8


def _first_sixteenth(layer: int, layers: int) -> bool:
    return layer < layers // 16


def _middle(layer: int, layers: int) -> bool:
    return layers // 8 <= layer < 7 * layers // 8


def _half(layer: int, layers: int) -> bool:
    """Select the first and last eighth of the layers, and every third in between."""
    return not _middle(layer, layers) or (layer - layers // 8) % 3 == 2


class Rule(NamedTuple):
    """Gives some matrices another type than the rest. Their names are separated by spaces."""

    names: str
    kind: str
    applies: Callable[[int, int], bool] = _all


Recipe = tuple[str, *tuple[Rule, ...]]
"""Holds the type of most matrices, and the exceptions. The last rule that applies wins."""

_V: Final = Rule("v", "Q4_K")
_HEAD: Final = Rule("head", "Q5_K")
_IQ2: Final = _V, _HEAD, Rule("embedding", "Q2_K"), Rule("down", "Q2_K", _first_eighth)
_IQ2_S: Final = _V, _HEAD, Rule("embedding o", "IQ3_S"), Rule("down", "IQ3_S", _first_eighth)
_ENDS: Final = Rule("embedding head", "Q8_0")
MIXTURES: Final[dict[str, Recipe]] = {kind: (kind,) for kind in BITS} | {
    "Q5_K_M": ("Q5_K", Rule("v down", "Q6_K", _half)),
    "Q5_K_S": ("Q5_K",),
    "Q4_K_M": ("Q4_K", Rule("v down", "Q6_K", _half)),
    "Q4_K_S": ("Q4_K", Rule("v down", "Q5_K", _first_eighth)),
    "IQ4_NL": ("IQ4_NL", Rule("v", "Q5_K")),
    "IQ4_XS": ("IQ4_XS", Rule("v", "Q5_K")),
    "Q3_K_L": ("Q3_K", Rule("v o down", "Q5_K")),
    "Q3_K_M": ("Q3_K", Rule("v o down", "Q4_K"), Rule("v down", "Q5_K", _first_sixteenth)),
    "Q3_K_S": ("Q3_K",),
    "IQ3_M": ("IQ3_S", Rule("v o", "Q4_K"), Rule("down", "Q4_K", _first_eighth)),
    "IQ3_S": ("IQ3_S", _V),
    "IQ3_XS": ("IQ3_S", _V, Rule("q k", "IQ3_XXS"), Rule("gate up", "IQ3_XXS", _middle)),
    "IQ3_XXS": ("IQ3_XXS", _V, _HEAD, Rule("q k", "IQ2_S"), Rule("embedding o", "IQ3_S")),
    "Q2_K": ("Q2_K", _V, Rule("o down", "Q3_K")),
    "Q2_K_S": ("Q2_K", _V, Rule("down", "Q4_K", _first_eighth)),
    "IQ2_M": ("IQ2_S", *_IQ2_S),
    "IQ2_S": ("IQ2_XS", *_IQ2_S),
    "IQ2_XS": ("IQ2_XS", *_IQ2),
    "IQ2_XXS": ("IQ2_XXS", *_IQ2),
    "IQ1_M": ("IQ1_M", *_IQ2, Rule("o", "IQ2_XXS")),
    "IQ1_S": ("IQ1_S", *_IQ2, Rule("o", "IQ2_XXS")),
    "TQ2_0": ("TQ2_0", Rule("embedding", "Q4_K")),
    "TQ1_0": ("TQ1_0", Rule("embedding", "Q4_K")),
}
MIXTURES.update(
    Q6_K_L=("Q6_K", _ENDS),
    Q5_K_L=(*MIXTURES["Q5_K_M"], _ENDS),
    Q4_K_L=(*MIXTURES["Q4_K_M"], _ENDS),
    Q3_K_XL=(*MIXTURES["Q3_K_L"], _ENDS),
    Q2_K_L=(*MIXTURES["Q2_K"], _ENDS),
)
EXPERT_MIXTURES: Final = {
    "MXFP4": ("MXFP4", "MXFP4", "Q8_0"),
    "UD-Q5_K_XL": ("Q5_K", "Q6_K", "Q8_0"),
    "UD-Q5_K_M": ("Q5_K", "Q6_K", "Q8_0"),
    "UD-Q5_K_S": ("Q5_K", "Q5_K", "Q8_0"),
    "UD-Q4_K_XL": ("Q4_K", "Q5_K", "Q8_0"),
    "UD-Q4_K_M": ("Q4_K", "Q5_K", "Q8_0"),
    "UD-Q4_K_S": ("Q4_K", "Q4_K", "Q8_0"),
    "UD-IQ4_NL": ("IQ3_S", "IQ4_NL", "Q8_0"),
    "UD-IQ4_XS": ("IQ3_S", "IQ4_XS", "Q8_0"),
    "UD-Q3_K_XL": ("IQ3_XXS", "IQ4_XS", "Q8_0"),
    "UD-Q3_K_M": ("IQ3_XXS", "IQ4_XS", "Q8_0"),
    "UD-Q3_K_S": ("IQ3_XXS", "IQ3_S", "Q6_K"),
    "UD-IQ3_S": ("IQ2_S", "IQ3_S", "Q6_K"),
    "UD-IQ3_XXS": ("IQ2_S", "IQ3_XXS", "Q6_K"),
    "UD-Q2_K_XL": ("IQ2_XS", "IQ3_XXS", "Q5_K"),
    "UD-IQ2_M": ("IQ2_XXS", "IQ3_XXS", "Q5_K"),
    "UD-IQ2_XXS": ("IQ2_XXS", "IQ2_S", "Q5_K"),
    "UD-IQ1_M": ("IQ1_M", "IQ2_S", "Q5_K"),
    "UD-IQ1_S": ("IQ1_M", "IQ2_XS", "Q5_K"),
    "UD-TQ1_0": ("IQ1_S", "IQ2_XXS", "Q5_K"),
}
"""In a MoE model these have one type for the experts' gate and up matrices, one for their down
matrices, and one for the rest. Those of UD files are taken from the headers or the sizes of
Qwen3.6-35B-A3B's and Qwen3-Coder-Next's."""
NAMES: Final = (*MIXTURES, *(name for name in EXPERT_MIXTURES if name not in MIXTURES), *FLOATS)


def is_known(quant: str) -> bool:
    return quant in FLOATS or bool(_plain_name(quant))


def _plain_name(quant: str) -> str:
    """Return the nearest of MIXTURES, or "" if there is none. QAD and QAT name how a model was
    trained for its type."""
    name = re.sub(r"\A(UD|QAD|QAT)-", "", quant).removesuffix("_MOE")
    stem = re.sub(r"(?<=_K)_(S|M|L|XL)\Z", "", name).replace("Q8_K", "Q8_0")
    candidates = [name, f"{stem}_M", stem] if stem != name else [name]
    if quant.startswith("UD-") and name.endswith("_K_XL"):  # unlike Q3_K_XL, it has no wider head
        del candidates[0]
    return next((each for each in candidates if each in MIXTURES), "")


def main_type(quant: str) -> str:
    """Return the tensor type that a known mixture is named after."""
    return MIXTURES[_plain_name(quant)][0]


def nominal_bits(quant: str) -> int:
    """Return the number of bits in a known mixture's name, or those to which floats are rounded."""
    return 8 if quant in FLOATS else int(re.findall(r"\d", quant)[0])


def block_of(kind: str) -> int:
    return SMALL_BLOCKS.get(kind, 256)


def file_bytes(matrices: Sequence[FileMatrix], types: Types) -> int:
    return int(sum(m.rows * m.columns * BITS[types[m.layer, m.name]] for m in matrices)) // 8


def matrix_types(quant: str, matrices: Sequence[FileMatrix], routed: bool, size: int = 0) -> Types:
    """Return the type of each matrix in a known mixture. `size` is what the matrices take in the
    published file, if that is known."""
    layers = 1 + max(matrix.layer for matrix in matrices)
    by_experts = EXPERT_MIXTURES.get(quant.removesuffix("_MOE")) if routed else None
    recipe, types = MIXTURES[_plain_name(quant)], Types()
    for matrix in matrices:
        kind = _of_experts(by_experts, matrix) if by_experts else _of_recipe(recipe, matrix, layers)
        types[matrix.layer, matrix.name] = _possible(kind, matrix)
    if size:
        _adjust(types, matrices, size, trunk_first=not by_experts)
    return types


def _of_recipe(recipe: Recipe, matrix: FileMatrix, layers: int) -> str:
    kind, *rules = recipe
    if matrix.name == "ple_in":  # files have it in 16 bits, which an import rounds
        return "Q8_0"
    name = "head" if matrix.name == "layer_table" else matrix.name.removeprefix("shared_")
    if name == "head" and kind != "Q8_0":
        kind = "Q6_K"
    for rule in rules:
        if name in rule.names.split() and rule.applies(matrix.layer, layers):
            kind = rule.kind
    return kind


def _of_experts(kinds: tuple[str, str, str], matrix: FileMatrix) -> str:
    gate, down, rest = kinds
    head = "Q8_0" if gate == "MXFP4" else "Q4_K" if rest == "Q5_K" else "Q6_K"
    own = {"gate": gate, "up": gate, "down": down, "head": head, "table": "IQ4_NL"}
    return own.get(matrix.name, rest)


def _possible(kind: str, matrix: FileMatrix) -> str:
    if matrix.columns % block_of(kind) == 0:
        return kind
    if matrix.name == "head":
        return "Q8_0"
    return FALLBACKS.get(kind, "IQ4_NL" if kind.startswith("IQ") else "Q4_0")


def _adjust(types: Types, matrices: Sequence[FileMatrix], size: int, trunk_first: bool) -> None:
    """Widen or narrow matrices, one step at a time, while that brings the sum nearer to `size`."""
    missing = size - file_bytes(matrices, types)
    step, moved = 1 if missing > 0 else -1, abs(missing) > SIZE_TOLERANCE * size
    groups = [*_groups(matrices, step, trunk_first)]
    while moved:
        moved = False
        for group in groups:
            new = {(m.layer, m.name): _neighbour(types[m.layer, m.name], step, m) for m in group}
            growth = file_bytes(group, new) - file_bytes(group, types)
            if abs(missing - growth) < abs(missing):
                types.update(new)
                missing, moved = missing - growth, True


def _groups(
    matrices: Sequence[FileMatrix], step: int, trunk_first: bool
) -> Iterator[list[FileMatrix]]:
    """Yield matrices that change together, in the order in which publishers tend to choose them:
    the outer layers are the first to gain bits, and the last to lose them."""
    last = max(matrix.layer for matrix in matrices)
    layers = sorted(range(last + 1), key=lambda layer: -step * abs(2 * layer - last))
    trunk = {matrix.name for matrix in matrices} - {*EXPERT}
    for names in (*[trunk] * (trunk_first and step > 0), {"down"}, {"gate", "up"}):
        chosen = [matrix for matrix in matrices if matrix.name in names]
        for layer in layers:
            yield [matrix for matrix in chosen if matrix.layer == layer]


def _neighbour(kind: str, step: int, matrix: FileMatrix) -> str:
    series = next((each for each in STEPS if kind in each), (kind,))
    at = series.index(kind) + step
    return _possible(series[at], matrix) if 0 <= at < len(series) else kind
