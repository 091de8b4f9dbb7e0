"""Controls program.py, in an environment of its own that is installed on first use."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from lab.daemons.driver import ROOT, Failed

PACKAGE = "llama-cpp-python==0.3.38"
ENVIRONMENT = ROOT / "build" / PACKAGE.replace("==", "-")
OPTIONS = ENVIRONMENT / "options.cmake"
"""The package overrides -DLLAMA_BUILD_COMMON, which is half of the files, and not used."""
CMAKE_ARGS = f"-DGGML_RPC=ON -DLLAVA_BUILD=OFF -DCMAKE_PROJECT_llama.cpp_INCLUDE={OPTIONS}"


@cache
def python() -> Path:
    path = ENVIRONMENT / "bin" / "python"
    if not any(ENVIRONMENT.glob("lib/*/site-packages/llama_cpp")):
        print(f"Compiling {PACKAGE} for this processor. It needs g++.", file=sys.stderr)
        subprocess.run([sys.executable, "-m", "venv", ENVIRONMENT], check=True)
        OPTIONS.write_text("set(LLAMA_BUILD_COMMON OFF)\n")
        install = path, "-I", "-m", "pip", "install", "--quiet", "--no-cache-dir", PACKAGE
        subprocess.run(install, env=os.environ | {"CMAKE_ARGS": CMAKE_ARGS}, check=True)
    return path


def command(function: str, **arguments: Any) -> list[str | Path]:
    program = Path(__file__).with_name("program.py")
    return [python(), program, function, json.dumps(arguments, default=str)]


class LlamaCpp:
    """A loaded model. `prefill` and `decode` return tokens per second, and raise Failed."""

    def __init__(self, process: subprocess.Popen[str], logits: Path) -> None:
        self._process, self._logits = process, logits

    def prefill(self, prompt: Sequence[int]) -> float:
        return self._evaluate([prompt], reset=True)

    def decode(self, answer: Sequence[int]) -> float:
        return self._evaluate([[token] for token in answer], reset=False)

    def logits(self) -> np.ndarray:
        """Return a row for the last prompt, or for each token of the last answer."""
        return np.load(self._logits)

    def _evaluate(self, batches: Sequence[Sequence[int]], reset: bool) -> float:
        request = {"batches": batches, "reset": reset, "logits": str(self._logits)}
        print(json.dumps(request), file=self._process.stdin, flush=True)
        if not (line := self._process.stdout.readline()):
            raise Failed(f"llama.cpp exited with {self._process.wait()}")
        return float(line)


@contextmanager
def loaded(
    file: Path, start: Callable[..., subprocess.Popen[str]] = subprocess.Popen, **options: Any
) -> Iterator[LlamaCpp]:
    """The options are those of `evaluate` in program.py."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        tempfile.TemporaryDirectory() as folder,
        start(command("evaluate", file=file, **options), **pipes) as process,
    ):
        try:
            yield LlamaCpp(process, Path(folder, "logits.npy"))
        finally:
            process.kill()
