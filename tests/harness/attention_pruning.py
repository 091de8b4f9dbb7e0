"""Scores a long prompt while attention skips pages."""

import numpy as np

from coeld.engine.core.request import Scoring
from coeld.engine.model.batch import Pruning, RowCount
from coeld.engine.serving.bench.measure import TokenCollector, finish
from lab.engines.span_devices import Device
from lab.models.tiny_hybrids import golden_tokens

PROMPT = golden_tokens().tolist()[:1450]
PRUNING = Pruning(4, 1418, b"", frozenset(), 100, bytes([20, 70]), bytes([30, 60]))


def scored(device: Device, pruning: Pruning | None = PRUNING) -> tuple[bytes, int, int]:
    """Return the last logits, the pages that could be read, and those skipped."""
    rows = []
    request = Scoring("r", PROMPT, 0, TokenCollector(), take=rows.append, first=len(PROMPT) - 4)
    request.pruning = pruning
    finish(device.model, request)
    counts = request.stats.rows
    return np.vstack(rows).tobytes(), counts[RowCount.PAGES], counts[RowCount.SKIPPED_PAGES]
