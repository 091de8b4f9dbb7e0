"""The golden logits of tests/golden/vision: two images in a prompt, through transformers' own
processor and model, and eight decoded tokens. Also the mmproj file that llama.cpp's converter makes
of each tiny checkpoint: LLAMA_CPP names its source folder. Part of scripts/goldens.
"""

import io
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
import transformers
from PIL import Image

from lab.models.tiny_checkpoints import digest
from lab.models.tiny_vision import ENCODERS, IMAGES, PROCESSORS, SPECIAL, TEXTS, write_seeing
from scripts.goldens_indexer import break_ties_by_position

FOLDER = Path(__file__).parent.parent / "tests/golden/vision"
STRIDE, DECODED = 4, 8
CLASSES = {
    "idefics3": ("Idefics3Processor", "Idefics3ImageProcessorPil", {"image_seq_len": 4}),
    "qwen3_5": ("Qwen3VLProcessor", "Qwen2VLImageProcessorPil", {"video_processor": None}),
    "gemma4": (
        "Gemma4Processor",
        "Gemma4ImageProcessorPil",
        {"video_processor": None, "feature_extractor": None},
    ),
}
GEMMA_TOKENS = "image_token boi_token eoi_token video_token audio_token boa_token eoa_token"


def processor_of(folder: Path, family: str) -> transformers.ProcessorMixin:
    """Without the parts for video and audio, which need torchvision."""
    whole, images, others = CLASSES[family]
    named = dict(zip(GEMMA_TOKENS.split(), SPECIAL[family], strict=False))
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_file=str(folder / "tokenizer.json"),
        pad_token="<|endoftext|>",
        extra_special_tokens=named if family == "gemma4" else {},
    )
    with patch.object(transformers.ProcessorMixin, "check_argument_for_proper_class"):
        return getattr(transformers, whole)(
            image_processor=getattr(transformers, images)(**PROCESSORS[family]),
            tokenizer=tokenizer,
            chat_template=(folder / "chat_template.jinja").read_text(),
            **others,
        )


def computed(folder: Path, family: str) -> dict[str, np.ndarray]:
    model, report = transformers.AutoModelForImageTextToText.from_pretrained(
        folder, dtype=torch.float32, attn_implementation="eager", output_loading_info=True
    )
    if wrong := {what: names for what, names in report.items() if names}:
        sys.exit(f"{family}: transformers and the checkpoint disagree: {wrong}")
    break_ties_by_position(sys.modules[type(model).__module__])
    processor = processor_of(folder, ENCODERS[family])
    parts = [part for text in TEXTS for part in ({"type": "image"}, {"type": "text", "text": text})]
    prompt = processor.apply_chat_template([{"role": "user", "content": parts[1:]}])
    images = [Image.open(io.BytesIO(data)) for data in IMAGES]
    inputs = processor(text=[prompt], images=[images], return_tensors="pt")
    inputs.pop("num_soft_tokens_per_image", None)
    with torch.no_grad():
        logits = model(**inputs, use_cache=False).logits[0, ::STRIDE]
        answer = model.generate(
            **inputs, max_new_tokens=DECODED, eos_token_id=None, do_sample=False,
            output_logits=True, return_dict_in_generate=True,
        )  # fmt: skip
    return {
        "prompt": inputs["input_ids"][0].numpy(),
        "logits": logits.numpy(),
        "decoded": torch.cat(answer.logits).numpy(),
    }


def mmproj(folder: Path) -> np.ndarray:
    """The converter knows Qwen4 by the name of its preview."""
    config, path = folder / "config.json", folder / "mmproj.gguf"
    config.write_text(config.read_text().replace("Qwen4MoeFor", "Qwen4ExpFor"))
    words = ["convert_hf_to_gguf.py", folder, "--mmproj", "--outtype", "f32", "--outfile", path]
    subprocess.run([sys.executable, *words], cwd=os.environ["LLAMA_CPP"], check=True)
    return np.fromfile(path, np.uint8)


def vision(family: str, check: bool) -> float:
    """Write a family's golden values, or return their relative difference from new ones."""
    path = FOLDER / f"{family}.npz"
    with tempfile.TemporaryDirectory() as scratch:
        folder = write_seeing(Path(scratch) / family, family)
        found = computed(folder, family)
        if check:
            golden = np.load(path)["logits"]
            return float(np.abs(found["logits"] - golden).max() / np.abs(golden).max())
        FOLDER.mkdir(exist_ok=True)
        np.savez_compressed(path, **found, digest=digest(folder), mmproj=mmproj(folder))
    print(f"{family} with images: {path.stat().st_size} bytes")
    return 0.0
