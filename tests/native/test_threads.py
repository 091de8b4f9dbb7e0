"""Whole models on six threads: the same bits as on one, and no report from a sanitizer."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import FAMILIES, write_folder
from lab.models.tiny_hybrids import write_hybrid
from tests.native.compiling import KERNELS, build, run
from tests.native.threaded import THREADS, logits

SANITIZERS = {"address,undefined": "libasan.so", "thread": "libtsan.so"}
HANG_S = 500
SANITIZED = """
import pathlib, sys
from coeld.engine.model import native
native.library = lambda: sys.argv[1]
from tests.native.threaded import THREADS, logits
folder = pathlib.Path(sys.argv[2])
assert logits(folder, THREADS, 1) == logits(folder, THREADS, 3)
assert "_kernels.so" not in pathlib.Path("/proc/self/maps").read_text()
"""


def install(folder: Path, name: str) -> None:
    write = write_folder if name in FAMILIES else write_hybrid
    import_file(Store(folder / "store"), write(folder / name, name), "m")


@pytest.mark.parametrize("name", ["qwen3_moe", "gpt_oss", "gemma4", "lfm2_moe", "qwen4_moe"])
def test_six_threads_give_the_logits_of_one_alone_and_in_a_group(tmp_path, name) -> None:
    install(tmp_path, name)
    expected = logits(tmp_path, 1, 1)
    assert logits(tmp_path, THREADS, 1) == expected
    assert logits(tmp_path, THREADS, 3) == expected


@pytest.fixture(scope="module", params=SANITIZERS)
def sanitized(request, tmp_path_factory) -> tuple[Path, str]:
    """Returns instrumented kernels, and their sanitizer's runtime. They have only the variant in
    plain C, since the others would take many minutes to compile."""
    runtime = run("gcc", f"-print-file-name={SANITIZERS[request.param]}").strip()
    if not Path(runtime).is_absolute():
        pytest.skip(f"gcc has no {runtime}")
    library = tmp_path_factory.mktemp("sanitized") / "sanitized.so"
    sources = [file for file in KERNELS.parent.glob("*/*.c") if file.parent != KERNELS]
    flags = "-Og", "-g1", f"-fsanitize={request.param}", "-fno-sanitize-recover=all"
    build(library, *sources, KERNELS / "plain.c", flags=[*flags, "-shared", "-fPIC"])
    return library, runtime


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3_moe", "qwen4_moe"])
def test_the_sanitizers_report_nothing_alone_or_in_a_group(sanitized, tmp_path, name) -> None:
    library, runtime = sanitized
    install(tmp_path, name)
    preloaded = "setarch", "--addr-no-randomize", "env", f"LD_PRELOAD={runtime}"
    subprocess.run(
        [*preloaded, sys.executable, "-c", SANITIZED, library, tmp_path],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"ASAN_OPTIONS": "detect_leaks=0"},  # Python frees little at its exit
        timeout=HANG_S,
        check=True,
    )
