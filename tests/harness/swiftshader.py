"""The real WebGPU provider on SwiftShader, the software Vulkan driver that Chromium brings."""

import ctypes.util
import importlib.util
from pathlib import Path

import pytest

from coeld.host.gpu import install_command

FOLDERS = ("/usr/lib/chromium", "/usr/lib/chromium-browser", "/opt/google/chrome")


def environment() -> dict[str, str]:
    """For processes that are to find it. Skips the test if it cannot run here."""
    if importlib.util.find_spec("onnxruntime_ep_webgpu") is None:
        pytest.skip(f"the WebGPU provider is not installed: {install_command()}")
    drivers = [path for folder in FOLDERS for path in Path(folder).glob("vk_swiftshader_icd.json")]
    if not drivers or not ctypes.util.find_library("vulkan"):
        pytest.skip("SwiftShader is not installed: apt install chromium libvulkan1")
    return {"VK_DRIVER_FILES": str(drivers[0])}
