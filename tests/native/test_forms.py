"""The kernels of other processors too, compiled for them and run by an emulator.

Emulators know no AVX-512, so the instruction that multiplies and adds bytes is replaced by what it
does.
"""

import platform
import re
import shutil
from pathlib import Path

import pytest

from coeld.engine.model.native import library
from tests.native.compiling import ARM_GCC, KERNELS, OPERATORS, build, run

FORMS = Path(__file__).parent / "forms.c"
MIXERS = FORMS.with_name("mixers.c"), OPERATORS / "delta_net.c", OPERATORS / "short_conv.c"
DPBUSD = """
#include <immintrin.h>
#include <stdint.h>
#include <string.h>
static __m256i emulated(__m256i sum, __m256i levels, __m256i q)
{
    int32_t sums[8];
    uint8_t a[32];
    int8_t b[32];
    memcpy(sums, &sum, 32);
    memcpy(a, &levels, 32);
    memcpy(b, &q, 32);
    for (int i = 0; i < 32; i++)
        sums[i / 4] += a[i] * b[i];
    memcpy(&sum, sums, 32);
    return sum;
}
"""
DPBUSD_WITHOUT_VNNI = """
#include <immintrin.h>
#define EMULATED(mm, T) static inline T emulated##mm(T sum, T u, T s) { \\
    const T even = mm##_set1_epi16(255), ones = mm##_set1_epi16(1); \\
    sum = mm##_add_epi32(sum, mm##_madd_epi16(mm##_maddubs_epi16(u & even, s), ones)); \\
    return mm##_add_epi32(sum, mm##_madd_epi16(mm##_maddubs_epi16(u & ~even, s), ones)); }
EMULATED(_mm256, __m256i) EMULATED(_mm512, __m512i)
"""


def for_arm(program: Path, *main: Path) -> Path:
    variants = (KERNELS / f"{name}.c" for name in ("dotprod", "neon", "plain"))
    return build(program, *main, *variants, compiler=ARM_GCC)


def compare_with_plain(variant: Path) -> str:
    others = KERNELS / "avx2.c", KERNELS / "plain.c"
    return run(build(variant.with_suffix(""), FORMS, variant, *others))


def test_this_processor(tmp_path) -> None:
    """The kernels as they are installed."""
    found = run(build(tmp_path / "forms", FORMS, library()))
    assert platform.machine() not in ("x86_64", "aarch64") or "0 of 956 forms differ" in found


def checksums(printed: str) -> dict[str, str]:
    return dict(line.split() for line in printed.splitlines())


@pytest.fixture
def mixers_here(tmp_path) -> dict[str, str]:
    return checksums(run(build(tmp_path / "mixers", *MIXERS, library())))


def test_recurrent_mixers_have_the_same_bits_at_every_vector_width(mixers_here) -> None:
    assert {*mixers_here.values()} == {mixers_here["plain"]}


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="x86 only")
@pytest.mark.parametrize("name", ["vnni", "avxvnni"])
def test_the_instruction_that_multiplies_and_adds_bytes(tmp_path, name) -> None:
    emulated = re.sub(r",avx512\w+|,avxvnni", "", (KERNELS / f"{name}.c").read_text())
    emulated = re.sub(r"__builtin_cpu_supports\(\"\w+\"\)", "1", emulated)
    emulated = re.sub(r"_mm\d+_dpbusd_(avx_)?epi32", "emulated", emulated)
    at = emulated.index("#define DOT")
    (tmp_path / f"{name}.c").write_text(emulated[:at] + DPBUSD + emulated[at:])
    assert f"\n{name}: 0 of 956" in "\n" + compare_with_plain(tmp_path / f"{name}.c")


@pytest.mark.slow
@pytest.mark.skipif("avx512vl" not in Path("/proc/cpuinfo").read_text(), reason="needs AVX-512")
def test_vnni_kernels_at_their_full_width(tmp_path) -> None:
    """They take the place of the installed ones. vnni_gemm.inc, in assembly, is left out."""
    source = (KERNELS / "vnni.c").read_text().replace(",avx512vnni", "")
    source = source.replace('"avx512vnni"', '"avx512bw"')
    names = "".join(f"#define _mm{n}_dpbusd_epi32 emulated_mm{n}\n" for n in (256, 512))
    at = source.index("#define DOT")
    (tmp_path / "vnni.c").write_text(source[:at] + DPBUSD_WITHOUT_VNNI + names + source[at:])
    program = build(tmp_path / "forms", FORMS, tmp_path / "vnni.c", library())
    assert run(program).startswith("vnni: 0 of 956")


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="x86 only")
@pytest.mark.skipif(not Path("/usr/include/simde").exists(), reason="needs libsimde-dev")
@pytest.mark.parametrize("defines", ["", "#define DPBUSD dpbusd\n"], ids=["bw", "vnni"])
def test_tiled_kernels_with_512_bit_vectors(tmp_path, defines) -> None:
    (tmp_path / "avx512.c").write_text(defines + FORMS.with_name("emulated_avx512.c").read_text())
    assert "emulated: 0 of 956" in compare_with_plain(tmp_path / "avx512.c")


@pytest.mark.slow
@pytest.mark.skipif(
    not (shutil.which(ARM_GCC) and shutil.which("qemu-aarch64")),
    reason="needs gcc-aarch64-linux-gnu and qemu-user",
)
def test_arm(tmp_path, mixers_here) -> None:
    found = run("qemu-aarch64", "-cpu", "max", for_arm(tmp_path / "forms", FORMS))
    assert "neon: 0 of 956" in found
    assert "dotprod: 0 of 956" in found
    mixers = for_arm(tmp_path / "mixers", *MIXERS)
    expected = dict.fromkeys(("dotprod", "neon", "plain"), mixers_here["plain"])
    assert checksums(run("qemu-aarch64", "-cpu", "max", mixers)) == expected


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which(ARM_GCC), reason="needs gcc-aarch64-linux-gnu")
def test_the_arm_kernels_compile_with_the_flags_of_a_tuned_python(tmp_path) -> None:
    flags = "-mcpu=cortex-a76+crypto", "-O0", "-w", "-S"
    run(ARM_GCC, *flags, KERNELS / "dotprod.c", "-o", tmp_path / "dotprod.s")
    assert "sdot" in (tmp_path / "dotprod.s").read_text()
