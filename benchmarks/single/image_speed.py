"""The time to the first token for one image of 640 × 480 pixels, beside llama.cpp.

    benchmarks/run image_speed qwen FOLDER              write Qwen3.6's widths with random weights
    benchmarks/run image_speed compare CLI MODEL MMPROJ llama-mtmd-cli; GGUF files in one folder

Both engines run the same files with one thread, by turns, and CPU time is compared. coeld's
includes decoding the image and opening the encoder; llama.cpp's begins when it starts to encode.
"""

import resource
import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median

import gguf
import numpy as np
import psutil
from PIL import Image

from benchmarks.subcommands import run_subcommand
from coeld.engine.bench.measure import TokenCollector, finish, open_local
from coeld.engine.open_model import OpenModel
from coeld.engine.request import Request
from coeld.engine.text.prompts import prompt_for
from coeld.engine.text.tokenizer import Context
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest, Message
from lab.daemons.driver import COELD
from lab.models import random_hybrids
from lab.models.chat_formats import CHATML

QUESTION, MARK, ROUNDS = "What is this?", "7" * 24, 3
HIDDEN, WIDTH, LAYERS, OUTPUT = 1152, 4304, 27, 2048
TEXT_LAYERS = 4


def qwen(folder: str) -> None:
    """The whole encoder, in Q8_0 where the widths allow it, and a tenth of the language model."""
    special = "<|vision_start|>", "<|image_pad|>", "<|vision_end|>", *CHATML.special
    chat = CHATML._replace(special=special)
    random_hybrids.write(Path(folder, "qwen.gguf"), "qwen35moe", TEXT_LAYERS, chat=chat)
    writer, rng = (
        gguf.GGUFWriter(Path(folder, "mmproj-qwen.gguf"), "clip"),
        np.random.default_rng(0),
    )
    _describe_encoder(writer)
    for name, shape in _encoder_tensors().items():
        values = (rng.random(shape, np.float32) - 0.5) * 0.06
        if len(shape) != 2 or "embd" in name:
            writer.add_tensor(name, values + ("ln" in name and "weight" in name))
        elif shape[1] % 32:
            writer.add_tensor(name, values.astype(np.float16))
        else:
            kind = gguf.GGMLQuantizationType.Q8_0
            writer.add_tensor(name, gguf.quants.quantize(values, kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _describe_encoder(writer: gguf.GGUFWriter) -> None:
    writer.add_string("clip.projector_type", "qwen3vl_merger")
    for key in ("has_vision_encoder", "use_gelu"):
        writer.add_bool(f"clip.{key}", True)
    sizes = {"embedding_length": HIDDEN, "feed_forward_length": WIDTH, "block_count": LAYERS}
    sizes |= {"projection_dim": OUTPUT, "image_size": 768, "patch_size": 16}
    for key, size in (sizes | {"spatial_merge_size": 2, "attention.head_count": 16}).items():
        writer.add_uint32(f"clip.vision.{key}", size)
    writer.add_float32("clip.vision.attention.layer_norm_epsilon", 1e-6)
    writer.add_array("clip.vision.is_deepstack_layers", [False] * LAYERS)
    for key in ("image_mean", "image_std"):
        writer.add_array(f"clip.vision.{key}", [0.5] * 3)


def _encoder_tensors() -> dict[str, tuple[int, ...]]:
    layer = {"attn_qkv": (3 * HIDDEN, HIDDEN), "attn_out": (HIDDEN, HIDDEN), "ln1": (HIDDEN,)}
    layer |= {"ffn_up": (WIDTH, HIDDEN), "ffn_down": (HIDDEN, WIDTH), "ln2": (HIDDEN,)}
    parts = {f"v.blk.{at}.{name}": shape for at in range(LAYERS) for name, shape in layer.items()}
    parts |= {"mm.0": (4 * HIDDEN, 4 * HIDDEN), "mm.2": (OUTPUT, 4 * HIDDEN)}
    parts |= {"v.post_ln": (HIDDEN,), "v.patch_embd": (kernel := (HIDDEN, 3, 16, 16))}
    found = {"v.patch_embd.weight.1": kernel, "v.position_embd.weight": (48**2, HIDDEN)}
    for name, shape in parts.items():
        found |= {f"{name}.weight": shape, f"{name}.bias": shape[:1]}
    return found


def compare(cli: str, gguf_file: str, mmproj: str) -> None:
    with tempfile.TemporaryDirectory(dir=Path(gguf_file).parent) as folder:
        store, image, ratios = Store(Path(folder, "store")), Path(folder, "image.jpg"), []
        subprocess.run([COELD, "model", "add", gguf_file, "--store", store.root], check=True)
        model = open_local(store, store.manifest(*store.names()), threads=1)
        print(f"the encoder's weights: {model.manifest.vision.bytes / 1e6:.0f} MB")
        for seed in range(ROUNDS):
            pixels = np.random.default_rng(seed).integers(0, 255, (480, 640, 3), np.uint8)
            Image.fromarray(pixels).save(image)
            ours_s = coeld_s(model, image.read_bytes())
            ratios.append(
                llama_s([cli, "-m", gguf_file, "--mmproj", mmproj, "--image", image]) / ours_s
            )
        print(f"coeld is {median(ratios):.2f} times as fast")


def coeld_s(model: OpenModel, image: bytes) -> float:
    for _ in range(2):
        model.text.images.encoder.close_if_idle()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before, began_s = psutil.Process().memory_info().rss, time.process_time()
    ask = GenerationRequest(
        messages=(Message(role="user", content=MARK + QUESTION),), images={MARK: image}
    )
    prompt = prompt_for(model.text, ask, Context(4096, "", ""))
    finish(
        model,
        Request("r", prompt.tokens, 1, TokenCollector(), images=prompt.images, cache_prompt=False),
    )
    took_s = time.process_time() - began_s
    peak = 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    tokens = sum(prompt.images.within(at, 1) for at in range(len(prompt.tokens)))
    print(
        f"coeld: {took_s:.1f} s, {tokens} image tokens, {(peak - before) / 1e6:.0f} MB more memory"
    )
    return took_s


def llama_s(command: list[str | Path]) -> float:
    options = ["-p", QUESTION, "-n", "1", "-t", "1", "-c", "1024", "--no-warmup", "-lv", "4"]
    began_s, tokens, before_s = 0.0, 0, _children_s()
    with subprocess.Popen(
        [*command, *options],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        errors="replace",
    ) as run:
        for line in run.stderr:
            if "encoding mtmd batch" in line and not began_s:
                began_s = sum(psutil.Process(run.pid).cpu_times()[:2])
            tokens += int(line.partition("n_tokens_batch = ")[2] or 0)
    if run.returncode or not began_s:
        raise SystemExit(f"{command[0]} has failed, or logs in another form")
    took_s = _children_s() - before_s - began_s
    print(f"llama.cpp: {took_s:.1f} s, {tokens} image tokens", flush=True)
    return took_s


def _children_s() -> float:
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


if __name__ == "__main__":
    run_subcommand("image_speed", __doc__, qwen, compare)
