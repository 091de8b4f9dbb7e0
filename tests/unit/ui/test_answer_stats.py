"""`--stats` compares an answer with the exact default, and says what saved what."""

from typing import Any

from coeld.ui.render.answer_stats import stats_lines

EXACT = {"rows_bytes": 70e6, "exact_bytes": 70e6, "float32_bytes": 180e6, "kl_estimate": 0}
EXACT |= {"total_bytes": 88e6, "activation_bytes": 70e6, "kv_copy_bytes": 18e6}


def stats(detailed: bool = True, **ours: Any) -> list[str]:
    usage = {
        "prompt_tokens": 500,
        "completion_tokens": 9,
        "prompt_tokens_details": {"cached_tokens": 100},
        "x_coeld": {"prefill_s": 2.0, "wire": EXACT, "coordinator": "a", "devices": ["a"]} | ours,
    }
    return [*stats_lines(usage, detailed)]


def test_an_exact_answer_claims_no_saving() -> None:
    assert stats() == [
        "9 tokens, answered by 1 device (a)",
        "prompt:    500 tokens (100 cached) in 2.00 s, 200 tok/s",
        "traffic:   88.0 MB: 70.0 MB of activations (lossless), 18.0 MB of KV copies",
    ]
    assert stats(detailed=False) == stats()[:1]
    assert stats(wire={"total_bytes": 0}) == stats()[:2]


def test_pruning_saves_computing_and_rows_and_rounding_the_rest() -> None:
    wire = EXACT | {"rows_bytes": 42e6, "kl_estimate": 0.01, "pruned_pairs": 3, "exact_pairs": 10}
    wire |= {"token_rows": 16_000, "exact_token_rows": 20_000}
    wire |= {"total_bytes": 42e6, "activation_bytes": 42e6, "kv_copy_bytes": 0}
    pruning = {"reason": None, "tokens": 380, "pages": 0}
    assert stats(detailed=False, wire=wire, pruning=pruning)[2:] == [
        "computing: pruning 380 tokens saved 30% of the prompt's expert work",
        "rows:      16,000 token rows sent; 4,000 (20%) were pruned and not sent",
        "traffic:   42.0 MB: 42.0 MB of activations (rounding saved about 25%)",
    ]
    assert stats(pruning={"reason": "too short"})[2] == "computing: not pruned (too short)"


def test_names_stay_text() -> None:
    assert all(map(str.isprintable, stats(coordinator="\x1b[2J", devices=["\x1b[2J"])))


def test_the_rows_of_onnx_runtime_are_shown_if_there_are_any() -> None:
    assert stats(onnxruntime_rows=1234)[2] == "back end:  ONNX Runtime computed 1,234 expert rows"
    assert stats(onnxruntime_rows=0) == stats()
