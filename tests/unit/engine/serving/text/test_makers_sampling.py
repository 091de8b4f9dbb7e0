"""An answer is sampled as the model's maker recommends for its mode."""

import pytest
from msgspec.structs import replace

from coeld.engine.core.sampler import Sampler
from coeld.engine.serving.answer import request_for
from coeld.engine.serving.sampling_defaults import sampling_of
from coeld.importing.sources.catalogue import catalogue
from coeld.store.catalogue_files import makers_sampling
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest, Message
from tests.harness.chat_models import CONTEXT, CollectedAnswer, derived
from tests.harness.chat_requests import QUESTION

QWEN38 = f"hf:unsloth/Qwen3.8-27B-GGUF@{'a' * 40}:m.gguf"
STORED = {"temperature": 0.6, "top_p": 0.95, "top_k": 20.0}
"""Release 0.4.0 wrote the catalogue's values into the manifest."""
BEGUN = {"messages": (QUESTION, Message(role="assistant", content="Yes")), "continue_final": True}


@pytest.mark.parametrize(
    ("source", "fields", "expected"),
    [
        (QWEN38, {}, (1.0, 0.95, 0, 0)),
        (QWEN38, {"effort": "none"}, (0.7, 0.8, 0, 1.5)),
        (QWEN38, {"template": {"enable_thinking": False}}, (0.7, 0.8, 0, 1.5)),
        (QWEN38, BEGUN, (0.7, 0.8, 0, 1.5)),
        (QWEN38, {"effort": "none", "temperature": 0, "presence_penalty": 0}, (0, 0.8, 0, 0)),
        (f"hf:unsloth/Qwen3.5-2B-GGUF@{'a' * 40}:m.gguf", {}, (1.0, 0.95, 0, 1.5)),
        ("ollama:qwen3.5:2b", {"effort": "none"}, (1.0, 1.0, 0, 2.0)),
        ("ollama:lfm2.5:8b", {"effort": "none"}, (0.2, 1.0, 0, 0)),
        ("my-own.gguf", {"effort": "none"}, (0.6, 0.95, 0.05, 0)),
    ],
)
def test_an_installed_model_gets_the_set_of_the_mode(
    family, monkeypatch, source, fields, expected
) -> None:
    text, heard = family("minicpm"), CollectedAnswer()
    monkeypatch.setattr(text, "manifest", replace(text.manifest, source=source, sampling=STORED))
    ask = replace(GenerationRequest(messages=(QUESTION,)), **fields)
    used = request_for(ask, {}, text, CONTEXT, 0, heard, heard).sampler.sampling
    assert (used.temperature, used.top_p, used.min_p, used.presence_penalty) == expected


def test_code_that_is_filled_in_gets_no_presence_penalty(family, tmp_path) -> None:
    marks = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"]
    text, heard = derived(family("qwen"), Store(tmp_path), "<think>", marks), CollectedAnswer()
    text.manifest = replace(text.manifest, source="ollama:qwen3.5:4b")
    asks = (GenerationRequest(prompt="a", suffix=suffix) for suffix in ("", "b"))
    requests = (request_for(ask, {}, text, CONTEXT, 0, heard, heard) for ask in asks)
    assert [each.sampler.sampling.presence_penalty for each in requests] == [1.5, 0]


@pytest.mark.parametrize("reasons", [False, True])
def test_no_default_asks_the_ranks_for_all_logits(reasons: bool) -> None:
    for entry in catalogue():
        values = makers_sampling(entry.source, reasons) or {}
        assert Sampler(sampling_of(GenerationRequest(), values)).top > 0, entry.name
