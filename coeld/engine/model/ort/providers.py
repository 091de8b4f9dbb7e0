"""Lists the execution providers that the worker process can use."""

from typing import Final, NamedTuple

from coeld.engine.model.native.sessions import library_path


class Provider(NamedTuple):
    name: str
    half: bool = False
    """Matrix products are in float16, which CUDA needs for its tensor cores."""


CUDA: Final = Provider("CUDA", half=True)
WEBGPU: Final = Provider("WebGPU")
CPU: Final = Provider("CPU")
"""This runs what a GPU would, on a machine without one."""


def gpu_providers() -> list[Provider]:
    """Return the providers to try, best first."""
    has_cuda = library_path().with_name("libonnxruntime_providers_cuda.so").exists()
    return [CUDA, WEBGPU] if has_cuda else [WEBGPU]
