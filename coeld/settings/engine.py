"""Defines [engine] and [model]: how the engine computes, and which model is the default."""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from coeld.errors import ConfigError
from coeld.settings.kinds import Megabytes, Text
from coeld.settings.toml_text import IsSet
from coeld.sizing.kv_bits import KvBits

CONTEXT_TOKENS_MAX: Final = 1_048_576
IMAGE_PIXELS_MIN: Final = 10_000

Backend = Literal["native", "onnxruntime"]


class EngineSettings(Struct, frozen=True):
    """How the engine process computes."""

    threads: Annotated[int, Meta(ge=0, le=1024)] = 0
    """Threads for kernels. 0 = one per core, without Arm's little cores; hyperthreads and
    efficiency cores only where they measure faster. Fewer keeps the device cool and responsive."""
    context_tokens: Annotated[int, Meta(ge=0, le=CONTEXT_TOKENS_MAX)] = 0
    """Maximum tokens of prompt and answer together. 0 = the model's own limit, or as many as the
    devices together have memory for, up to 131072. No value raises the model's own limit. The
    key-value cache of a request grows with its tokens; a lower limit keeps memory free."""
    requests_max: Annotated[int, Meta(ge=1, le=64)] = 4
    """Requests that this device runs at once; others wait, and their clients take turns. Unless it
    is set, 4 run for each pipeline stage, up to 64. A larger batch is faster than its requests one
    by one, but slows each. Fewer run while memory is short."""
    requests_max_is_set: IsSet = False
    kv_cache_bits: KvBits = "auto"
    """Precision of the KV cache of requests to this device, on all devices that compute them. 8
    nearly halves its memory and computes attention in integers, which is faster for long
    prompts. "auto" = 8 for Llama, Granite MoE, SmolVLM and Qwen3 to 3.6, else 16."""
    kv_cache_mb: Megabytes = 0
    """Megabytes (10^6 bytes) that the KV cache may take, cached prefixes included. 0 = the memory
    that the weights leave free; prefixes that no request uses get a quarter of all memory at
    most."""
    kv_copies_on_disk: bool = True
    """Copies of other devices' KV caches that find no memory go to the store's disk, encrypted and
    only until the engine ends. false = never write them: after a failure, the rest of a long
    conversation is then prefilled again."""
    prefix_cache_disk_mb: Megabytes = 0
    """Megabytes (10^6 bytes) in the state directory for the KV cache of prompts, so that it
    survives a restart. As many are written per day on average at most, and up to twice that on
    one day. 0 = none."""
    image_pixels_max: Annotated[int, Meta(ge=0, le=1 << 22)] = 0
    """Images in requests to this device are scaled to about this many pixels, at least 10000. Fewer
    are faster, and hide small text. 0 = 400000 for images up to that size; larger ones get the
    model's own resolution, up to full HD and as far as the members have memory."""
    speculation: Literal["auto", "ngram", "off"] = "auto"
    """Verify several drafted tokens in one pass, while that is faster. The text is the same.
    "ngram" drafts where an answer repeats its prompt or itself; "auto" also with the model's draft
    head, if it has one and the devices that compute it have room in memory.budget_mb."""
    backend: Backend = "native"
    """What computes the experts: coeld's own kernels, or ONNX Runtime, which is slower, takes more
    memory, and gives slightly different answers."""
    gpu: Literal["off", "auto", "on"] = "off"
    """Compute experts and other large matrices on a GPU (experimental; docs/gpu.md): with "auto"
    where that was measured to be faster, with "on" always. Answers then differ slightly from the
    CPU's."""
    gpu_memory_mb: Megabytes = 0
    """Megabytes (10^6 bytes) of each open model's weights that the GPU may keep. 0 = as many as
    there is free memory for. The others are uploaded for each large batch."""
    call_deadline_ms: Annotated[int, Meta(ge=50, le=60_000)] = 1000
    """Milliseconds that another device may be silent before an answer continues without it. A
    device that is still computing answers pings. A shorter time detects a dead device sooner. If
    its standby must read from a slow disk, a device gets up to 2 s more while that begins."""
    kl_budget: Annotated[float, Meta(ge=0.0, le=1.0)] = 0.0
    """Accuracy that an answer may lose for a faster prefill: the mean KL divergence of its
    predictions, in nats per token. 0 = exact. Above 0, a prompt's tokens use fewer experts in later
    layers, by a schedule that is measured once for each model, and their activations are quantized
    between devices. 0.03 is a good start. A request can override it (x_coeld.kl_budget)."""
    patience_s: Annotated[float, Meta(ge=0.0, le=600.0)] = 10.0
    """Seconds that an answer waits, before it fails, for experts whose only owner was lost while
    loading them makes no progress. Also the wait for a new version of the model before an answer
    begins."""

    def __post_init__(self) -> None:
        if 0 < self.image_pixels_max < IMAGE_PIXELS_MIN:
            raise ConfigError(
                f"engine.image_pixels_max = {self.image_pixels_max}: must be 0, or at least "
                f"{IMAGE_PIXELS_MIN}. It counts all pixels of an image, not those of one side."
            )


class ModelSettings(Struct, frozen=True):
    """Which model this device serves by default. Requests may name any other."""

    name: Text = ""
    """The model for requests that name none; it is kept open. "" = the chat model that was
    installed here first."""
    install: tuple[Text, ...] = ()
    """Models to install at the first start, as `coeld model add` names them. One device of the
    swarm downloads each, and the others fetch it from there."""
    idle_s: Annotated[float, Meta(ge=0.0, le=31_536_000.0)] = 0.0
    """Seconds without a request after which any model is closed, whatever its keep-alive; the next
    request opens it again. Set it on every device. 0 = the default model stays open."""
