"""Lists other servers' request fields that would change the answer and are not implemented here.

Each is listed with the values, besides null, that change nothing. Clients send those routinely;
any other value is refused.
"""

from typing import Any, Final

OFF: Final = (0, 0.0)
ONE: Final = (1, 1.0)
EMPTY: Final[tuple[Any, ...]] = ("", [], {})

EVERYWHERE: Final[dict[str, tuple[Any, ...]]] = {
    # OpenAI
    "audio": (),
    "best_of": ONE,
    "modalities": (["text"],),
    "moderation": (),
    "verbosity": ("medium",),
    "web_search_options": (),
    # llama.cpp and Ollama
    "dry_multiplier": OFF,
    "dynatemp_range": OFF,
    "lora": EMPTY,
    "mirostat": OFF,
    "n_probs": OFF,
    "tfs_z": ONE,
    "top_a": OFF,
    "top_n_sigma": (*OFF, -1, -1.0),
    "typical_p": ONE,
    "xtc_probability": OFF,
    # vLLM
    "allowed_token_ids": (),
    "bad_words": EMPTY,
    "chat_template": EMPTY,
    "include_stop_str_in_output": (False,),
    "logits_processors": EMPTY,
    "min_tokens": OFF,
    "prompt_embeds": (),
    "prompt_logprobs": (),
    "structural_tag": (),
    "truncate_prompt_tokens": (),
    "use_beam_search": (False,),
}
NEUTRAL: Final = {
    "chat": EVERYWHERE | {"echo": (False,), "suffix": EMPTY, "add_special_tokens": (False,)},
    "text": EVERYWHERE | {"add_special_tokens": (True,)},
}
"""Maps each kind of request to its fields and their harmless values."""
REMEDIES: Final = {
    "echo": "Only /v1/completions has it.",
    "prompt_logprobs": "Use echo and logprobs on /v1/completions.",
    "n_probs": "Use logprobs, or /completion.",
    "mirostat": "Sample with temperature and min_p or top_p instead.",
    "lora": "Merge the LoRA adapter into its base model, and install that with `coeld model add`.",
}
