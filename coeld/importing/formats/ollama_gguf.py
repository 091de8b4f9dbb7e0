"""Translates the headers of Ollama's own Gemma and Qwen files into llama.cpp's.

Their weights are the same. The files also hold encoders and a draft head in layouts of their own,
which are not imported. See llama/compat in Ollama's source.
"""

from typing import Any, Final

import numpy as np

from coeld.importing.formats.checkpoint import Checkpoint

ENCODER_TENSORS: Final = "v.", "mm.", "a.", "model.vision_tower."
IMAGE_KEYS: Final = "vision.", "vision_", "image_token_id", "mrope_sections", "rope.mrope_"
"""Keys with these prefixes do not affect text."""
HEADS_REORDERED: Final = {"qwen35": True, "qwen35moe": True, "qwen3next": False}
"""Says for each architecture whether llama.cpp's converter reorders a delta net's value heads."""
GEMMA3_EPSILON: Final = "gemma3.attention.layer_norm_rms_epsilon"
GEMMA3_KEYS: Final = {
    "gemma3.rope.global.freq_base": "gemma3.rope.freq_base",
    "gemma3.rope.local.freq_base": "gemma3.rope.freq_base_swa",
}
GEMMA3_SCALED_TOKENS: Final = 131_072
"""The 4B, 12B and 27B have this context, by a RoPE factor that Ollama's files leave out."""
GEMMA3_TEMPLATE: Final = """\
{{- bos_token -}}
{%- set ns = namespace(system='') -%}
{%- for message in messages -%}
  {%- if loop.first and message.role == 'system' and not loop.last -%}
    {%- set ns.system = message.content ~ '\\n\\n' -%}
  {%- elif message.role in ('user', 'assistant') -%}
    {{- '<start_of_turn>' ~ ('user' if message.role == 'user' else 'model') ~ '\\n' -}}
    {{- ns.system ~ (message.content | trim) ~ '<end_of_turn>\\n' -}}
    {%- set ns.system = '' -%}
  {%- else -%}
    {{- raise_exception('Gemma 3 has no role ' ~ message.role) -}}
  {%- endif -%}
{%- endfor -%}
{{- '<start_of_turn>model\\n' if add_generation_prompt -}}
"""
"""Ollama keeps its template outside the file, and in Go's syntax."""
GEMMA3_DEFAULTS: Final = {
    GEMMA3_EPSILON: float(np.float32(1e-6)),
    "tokenizer.chat_template": GEMMA3_TEMPLATE,
}


def translate_header(file: Checkpoint) -> None:
    """Rewrites keys and tensor names in place. A value without an equivalent stays, so that the
    family refuses it."""
    architecture = str(file.config.get("general.architecture"))
    if architecture in HEADS_REORDERED:
        _translate_qwen(file, architecture)
    elif architecture == "gemma3":
        _translate_gemma3(file)
    elif architecture == "gemma4":
        _translate_gemma4(file)


def _translate_qwen(file: Checkpoint, architecture: str) -> None:
    implied = ("ssm.v_head_reordered", HEADS_REORDERED[architecture]), ("norm_top_k_prob", True)
    config = {}
    for key, value in file.config.items():
        name = key.removeprefix(f"{architecture}.")
        if name == "attention.head_count_kv" and isinstance(value, list) and not all(value):
            recurrent = [not count for count in value]
            if file.config.get(f"{architecture}.block_count") == len(value) + 1:
                recurrent.append(False)  # Ollama appends a draft block without extending the list
            config[key] = [count for count in value if count]
            config.setdefault(f"{architecture}.attention.recurrent_layers", recurrent)
        elif not name.startswith(IMAGE_KEYS) and (name, value) not in implied:
            config[key] = value
    file.config = config
    _rename_tensors(file, ".ssm_dt", ".ssm_dt.bias")


def _translate_gemma3(file: Checkpoint) -> None:
    has_encoder = any(name.startswith(ENCODER_TENSORS) for name in file.tensors)
    if GEMMA3_EPSILON in file.config and not (has_encoder or GEMMA3_KEYS.keys() & file.config):
        return
    implied: dict[str, Any] = {**GEMMA3_DEFAULTS}
    if has_encoder or file.config.get("gemma3.context_length") == GEMMA3_SCALED_TOKENS:
        implied |= {"gemma3.rope.scaling.type": "linear", "gemma3.rope.scaling.factor": 8.0}
    config = implied | {GEMMA3_KEYS.get(key, key): value for key, value in file.config.items()}
    if (embedding := file.tensors.get("token_embd.weight")) and embedding.shape:
        for key in (f"tokenizer.ggml.{name}" for name in ("tokens", "scores", "token_type")):
            if isinstance(config.get(key), list):  # it may end with a token for images
                config[key] = config[key][: embedding.shape[0]]
    file.config = config


def _translate_gemma4(file: Checkpoint) -> None:
    if file.config.get("tokenizer.ggml.model") == "llama":
        file.config = {**file.config, "tokenizer.ggml.model": "gemma4"}
    _rename_tensors(file, ".ffn_gate_inp.per_expert_scale", ".ffn_down_exps.scale")


def _rename_tensors(file: Checkpoint, ending: str, new_ending: str) -> None:
    for name in [name for name in file.tensors if name.endswith(ending)]:
        file.tensors[name.removesuffix(ending) + new_ending] = file.tensors.pop(name)
