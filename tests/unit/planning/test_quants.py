"""The mixtures of tensor types that the names of GGUF files stand for."""

import gguf
import pytest

from coeld.planning import quants
from coeld.planning.shape import ShapeFile
from tests.harness.shapes import shape

PUBLISHED_MB = {  # unsloth's files, whose headers take 6 and 8 MB
    "Qwen3-30B-A3B": {
        "Q2_K": 11259, "Q3_K_S": 13292, "Q3_K_M": 14712, "IQ4_XS": 16378, "IQ4_NL": 17311,
        "Q4_K_S": 17456, "Q4_K_M": 18557, "Q4_1": 19193, "Q5_K_S": 21081, "Q5_K_M": 21726,
        "Q6_K": 25093, "Q8_0": 32484,
    },
    "Llama-3.2-3B": {"Q3_K_S": 1543, "Q3_K_M": 1687, "Q4_K_M": 2019, "Q5_K_M": 2322, "Q6_K": 2644},
    "Qwen3-Next-80B-A3B": {
        "UD-IQ2_XXS": 23312, "UD-IQ2_M": 24962, "UD-IQ3_XXS": 28483, "UD-IQ4_XS": 38429,
        "UD-Q4_K_M": 49301,
    },
}  # fmt: skip


def size_mb(known: ShapeFile, quant: str, file_bytes: int = 0) -> float:
    routers = 4 * known.layers * known.hidden * known.experts
    types = known.file_types(quant, file_bytes)
    return (quants.file_bytes(known.matrices, types) + routers + 7e6) / 1e6


def test_the_sizes_of_blocks_are_those_of_the_gguf_package() -> None:
    decoded = {kind.name: kind for kind in gguf.quants._type_traits}
    assert decoded.keys() - {"BF16"} <= quants.BITS.keys()
    for name in decoded.keys() - {"BF16"}:
        block = quants.block_of(name)
        assert (block, block * quants.BITS[name] / 8) == gguf.GGML_QUANT_SIZES[decoded[name]], name


@pytest.mark.parametrize("name", PUBLISHED_MB)
def test_the_rules_alone_give_the_sizes_of_published_files(name: str) -> None:
    found = {quant: size_mb(shape(name), quant) for quant in PUBLISHED_MB[name]}
    assert found == pytest.approx(PUBLISHED_MB[name], rel=0.005)


def test_every_file_type_of_llama_cpp_is_planned() -> None:
    names = {kind.name.removeprefix("MOSTLY_").removeprefix("ALL_") for kind in gguf.LlamaFileType}
    known = shape("OLMoE-1B-7B")
    wide = known.quantized_demand("Q8_0").lot_bytes
    for name in (names - {"GUESSED"}) | {*quants.NAMES, "UD-Q8_K_XL", "UD-Q6_K_XL"}:
        assert wide / 8 < known.quantized_demand(name).lot_bytes <= wide, name


@pytest.mark.parametrize("quant", ["Q2_K", "IQ2_M", "UD-IQ2_M", "Q4_K_M"])
@pytest.mark.parametrize("factor", [0.93, 1.01, 1.2])
def test_a_mixture_is_adjusted_to_the_size_of_its_file(quant: str, factor: float) -> None:
    known = shape("Qwen3-30B-A3B")
    wanted_mb = factor * size_mb(known, quant)
    assert size_mb(known, quant, int(wanted_mb * 1e6)) == pytest.approx(wanted_mb, rel=0.002)


def test_a_size_that_no_mixture_has_ends_the_adjustment() -> None:
    known = shape("OLMoE-1B-7B")
    assert known.file_types("Q4_K_M", 10**12)[0, "down"] == "Q8_0"
    assert known.file_types("Q4_K_M", 10**8)[0, "down"] == "Q2_K"


def test_rows_that_are_not_whole_blocks_get_llama_cpps_substitute() -> None:
    types = shape("Gemma-4-26B-A4B").file_types("Q4_K_M")
    assert [types[3, "gate"], types[3, "down"], types[0, "down"]] == ["Q4_K", "Q5_0", "Q8_0"]
