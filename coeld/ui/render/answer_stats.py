"""Renders the statistics of an answer. Savings are relative to an exact request."""

from collections.abc import Iterator
from typing import Any

from coeld.ui.render.columns import printable, wrapped
from coeld.units import size_text


def stats_lines(usage: dict[str, Any], detailed: bool) -> Iterator[str]:
    """Yield a summary, and more lines if they are asked for or the request had a KL budget."""
    yield printable(_summary(usage))
    ours = usage.get("x_coeld", {})
    if detailed or ours.get("pruning"):
        topics = {
            "prompt": _prompt(usage),
            "computing": _computing(ours),
            "back end": _backend(ours),
            "rows": _rows(ours["wire"]),
            "traffic": _traffic(ours["wire"]),
        }
        for topic, text in topics.items():
            yield from wrapped(text, f"{topic + ':':11}") if text else ()


def _summary(usage: dict[str, Any]) -> str:
    ours = usage.get("x_coeld", {})
    words = [f"{usage['completion_tokens']} tokens"]
    if model := ours.get("answered_by_model"):
        words.insert(0, model)
    if speed := ours.get("decode_tokens_per_s"):
        words.append(f"{speed:.1f} tok/s")
    if ours.get("stalls"):
        words.append(f"waited {sum(ours['stalls']):.1f} s for a lost device or missing experts")
    if ours.get("gpu"):
        words.append("with a GPU")
    requantized = ours.get("narrow", {})
    if requantized.get("experts"):
        words.append(
            f"{requantized['experts']} of {requantized['of']} experts in {requantized['bits']} bits"
        )
    if devices := ours.get("devices"):
        count = f"{len(devices)} device{'s' * (len(devices) != 1)}"
        words.append(f"answered by {count} ({', '.join(devices)})")
    return ", ".join(words)


def _prompt(usage: dict[str, Any]) -> str:
    tokens, took_s = usage["prompt_tokens"], usage["x_coeld"]["prefill_s"]
    cached = usage["prompt_tokens_details"]["cached_tokens"]
    text = f"{tokens:,} tokens ({cached:,} cached) in {took_s:.2f} s"
    return f"{text}, {(tokens - cached) / took_s:.0f} tok/s" if took_s and tokens > cached else text


def _computing(ours: dict[str, Any]) -> str:
    pruning, wire = ours.get("pruning"), ours["wire"]
    if not pruning:
        return ""
    saved = []
    if (pairs := wire.get("pruned_pairs")) and (exact := wire.get("exact_pairs")):
        saved.append(f"{pairs / exact:.0%} of the prompt's expert work")
    if pages := pruning.get("pages"):
        saved.append(f"{pruning['skipped_pages'] / pages:.0%} of the reads of KV cache pages")
    if why := pruning["reason"]:
        text = f"not pruned ({why})"
    else:
        tokens = f"{pruning['tokens']:,} tokens"
        text = f"pruning {tokens} saved {' and '.join(saved)}" if saved else f"pruned {tokens}"
    if patches := wire.get("fused_patches"):
        text += f"; fusing frames saved {patches:,} image patches"
    return text


def _backend(ours: dict[str, Any]) -> str:
    rows = ours.get("onnxruntime_rows")
    return f"ONNX Runtime computed {rows:,} expert rows" if rows else ""


def _rows(wire: dict[str, Any]) -> str:
    if not (exact := wire.get("exact_token_rows")):
        return ""
    text, unsent = f"{wire['token_rows']:,} token rows sent", exact - wire["token_rows"]
    return f"{text}; {unsent:,} ({unsent / exact:.0%}) were pruned and not sent" if unsent else text


def _traffic(wire: dict[str, Any]) -> str:
    if not (total := wire.get("total_bytes")):
        return ""
    parts = []
    if size := wire["activation_bytes"]:
        parts.append(f"{size_text(size)} of activations{_rounding(wire)}")
    if size := wire["kv_copy_bytes"]:
        parts.append(f"{size_text(size)} of KV copies")
    return f"{size_text(total)}: {', '.join(parts)}"


def _rounding(wire: dict[str, Any]) -> str:
    """The saving is that of the coordinator's own transfers."""
    if not wire["kl_estimate"]:
        return " (lossless)"
    sent_share = wire["token_rows"] / rows if (rows := wire.get("exact_token_rows")) else 1
    size, unrounded = wire["rows_bytes"], wire["exact_bytes"] * sent_share
    return f" (rounding saved about {1 - size / unrounded:.0%})" if unrounded > size else ""
