"""Loads an execution provider of ONNX Runtime, and opens sessions on it."""

import os
from collections.abc import Callable
from typing import Final

import onnxruntime as ort

from coeld.engine.model.ort.providers import CPU, CUDA, WEBGPU, Provider
from coeld.errors import GpuError
from coeld.host.gpu import install_command

CUDA_NAME: Final = "CUDAExecutionProvider"
WEBGPU_OPTIONS: Final = {
    "powerPreference": "high-performance",
    "validationMode": "basic",  # else a buffer that could not be allocated gives zeros, silently
    "storageBufferCacheMode": "lazyRelease",  # the default rounds weights up, to twice their size
}
Configure = Callable[[ort.SessionOptions], None]
ADVICE: Final = {
    CUDA.name: "it needs NVIDIA's driver for the CUDA version of onnxruntime-gpu; on a Jetson, "
    "JetPack 7",
    WEBGPU.name: "install the Vulkan loader (libvulkan1) and the GPU's Vulkan driver, and let this "
    "user open the GPU; for the service: sudo coeld service install",
}


def load(provider: Provider) -> Configure:
    """Load its libraries, and return what adds it to a session's options. Raises GpuError."""
    if provider.name == CPU.name:
        return lambda _options: None
    if provider.name == CUDA.name:
        ort.preload_dlls()  # else CUDA and cuDNN from pip are not found
        return lambda options: options.add_provider(CUDA_NAME, {})
    try:
        import onnxruntime_ep_webgpu as plugin
    except ImportError as exc:
        raise GpuError(f"its provider is not installed: {install_command()}") from exc
    # Without this the plugin offers only GPUs on PCI, which a Jetson's is not. Vulkan still chooses
    # the adapter, and `auto` declines a slow one.
    os.environ.setdefault("ORT_WEBGPU_EP_ALLOW_SOFTWARE_ADAPTER", "1")
    ort.register_execution_provider_library("webgpu", plugin.get_library_path())
    devices = [each for each in ort.get_ep_devices() if each.ep_name == plugin.get_ep_name()]
    return lambda options: options.add_provider_for_devices(devices[:1], WEBGPU_OPTIONS)


def open_session(provider: Provider, configure: Configure, model: bytes) -> ort.InferenceSession:
    """Raises if any operator would run on another provider."""
    options = ort.SessionOptions()
    options.intra_op_num_threads = 1
    options.enable_mem_pattern = options.enable_cpu_mem_arena = False
    options.graph_optimization_level = ort.GraphOptimizationLevel.ORT_DISABLE_ALL
    if provider.name != CPU.name:
        options.add_session_config_entry("session.disable_cpu_ep_fallback", "1")
    configure(options)
    return ort.InferenceSession(model, options, enable_fallback=False)
