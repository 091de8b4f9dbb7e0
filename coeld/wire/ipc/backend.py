"""Says what computes a model's experts on this device. Pure."""

from typing import Literal

from msgspec import Struct


class BackendStatus(Struct, frozen=True):
    """The engine reports this to its agent, and `/status` shows it."""

    name: Literal["native", "onnxruntime"] = "native"
    provider: str = ""
    """Names ONNX Runtime's execution provider: "CPU", "WebGPU" or "CUDA"."""
    memory_factor: float = 1.0
    """Experts take this many times their stored size in memory."""
    native_for: tuple[str, ...] = ()
    """Lists what the native kernels compute in place of ONNX Runtime, for people."""

    def describe(self) -> str:
        if self.name == "native":
            return self.name
        exceptions = "".join(f"; native for {each}" for each in self.native_for)
        return f"{self.name} ({self.provider} provider{exceptions})"
