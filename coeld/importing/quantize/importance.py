"""Measures each expert's importance: what the model loses when it alone is stored in few bits.

A text runs through the model layer by layer, as at import. Each expert's output is compared with
what it would be at each width, on the rows it is given: the squared error, times the gate weight
squared, is what reaches the residual. But an error of one size does not hurt alike everywhere: the
first layers' and the last's weigh more, and the one token that all others attend to carries values
a thousand times larger. So each layer's error is also followed to the end: a copy of the hidden
states in which that layer's experts have `PROBE_BITS`, and all other weights are exact, goes along
through the remaining layers, and its predictions are compared with the exact ones. The divergence
(Kullback-Leibler, nats per token) is then shared out in proportion to the squared errors, to which
small divergences are proportional. Rows whose error is far larger than the others' (`LOUD`) get
a copy of their own, so that neither hides the other.

The sum over experts thus predicts the divergence of the whole model, as far as errors are small and
independent. Every expert also counts as if one average row more had reached it, so that one
that the text never reaches is unimportant, and not free. The stripes of a lot
(coeld.store.slices) have one width, so their errors are added.

Values are rounded to `DIGITS`: the noise of float sums between machines must not choose other
widths, for devices work together only with the same weights.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray
from tokenizers import Tokenizer

from coeld.compression.weights import WIDTHS, dequantize
from coeld.engine.model.quantizer import quantize
from coeld.errors import BadRequest, UnsupportedModel
from coeld.importing.families.drawing import Blueprint
from coeld.importing.progress import Progress
from coeld.importing.quantize.calibration import (
    CalibrationPass,
    Doubles,
    Floats,
    Weights,
    feed,
    head_input,
    logits_of,
    neurons,
)
from coeld.store.statistics import Statistics

TOKENS_MAX: Final = 1024
"""At most this many tokens are measured, in `PIECES` from all over the text."""
PIECES: Final = 4
TOKENS_MIN: Final = 64
PROBE_TOKENS: Final = 128
"""Only this many tokens are followed to the end, since each layer's copy adds as much work."""
PROBE_BITS: Final = 4
LOUD: Final = 30.0
"""A row is an outlier if its squared error is this many times the median."""
DIGITS: Final = 4
"""Results keep this many significant digits, since the rest differs between machines."""


def sample(tokenizer: bytes, text: str) -> list[int]:
    """Returns at most TOKENS_MAX tokens of a text. Raises BadRequest when it is too short."""
    ids: list[int] = Tokenizer.from_buffer(tokenizer).encode(text, add_special_tokens=False).ids
    if len(ids) < TOKENS_MIN:
        raise BadRequest(
            f"the calibration text has {len(ids)} tokens; that is too few to measure. Give one "
            f"of at least {TOKENS_MIN}, better {TOKENS_MAX}."
        )
    size = min(len(ids), TOKENS_MAX) // PIECES
    stride = (len(ids) - size) // (PIECES - 1)
    return [token for start in range(PIECES) for token in ids[start * stride :][:size]]


def measure(
    blueprint: Blueprint,
    tokens: Sequence[int],
    text: str,
    progress: Progress,
    ngram_rows: NDArray[np.float32] | None = None,
) -> Statistics:
    """Measures what each width of each expert costs on `tokens`, reading every weight once.

    `text` names the calibration text for people, and `ngram_rows` is as in CalibrationPass.
    Raises BadModelFile, UnsupportedModel.
    """
    shape = blueprint.shape
    exact = CalibrationPass(blueprint, list(tokens))
    exact.ngram_rows = ngram_rows
    run = _Run(blueprint, exact)
    for layer in range(shape.layers):
        progress(layer, shape.layers + 1, "measuring")
        run.layer(layer)
    progress(shape.layers, shape.layers + 1, "measuring")
    errors = np.zeros((len(WIDTHS), shape.layers, shape.parts))
    for probe, divergence in zip(run.probes, run.divergences(), strict=True):
        errors[:, probe.layer] += divergence * probe.shares.T
    errors = errors.reshape(len(WIDTHS), shape.layers, shape.experts, shape.stripes).sum(axis=3)
    progress(shape.layers + 1, shape.layers + 1, "measuring")
    return Statistics(
        text=text,
        tokens=len(tokens),
        popularity=tuple(run.popularity),
        errors={bits: tuple(map(_rounded, t)) for bits, t in zip(WIDTHS, errors, strict=True)},
    )


@dataclass(frozen=True, slots=True)
class _Probe:
    """Holds hidden states in which one layer has errors, in its loud rows or in all others."""

    layer: int
    shares: Doubles
    """Gives the share of these errors that each width of each expert has: (experts, widths)."""
    states: CalibrationPass


class _Run:
    """Carries the exact hidden states and the probes' copies through the layers."""

    def __init__(self, blueprint: Blueprint, exact: CalibrationPass) -> None:
        self._blueprint, self._exact = blueprint, exact
        self.probes: list[_Probe] = []
        self.popularity: list[tuple[float, ...]] = []

    def layer(self, index: int) -> None:
        plan, exact, shape = self._blueprint, self._exact, self._blueprint.shape
        copies = [probe.states for probe in self.probes]
        trunk = plan.trunk(index)
        for states in (exact, *copies):
            states.trunk(trunk)
        gates = np.tile(exact.gates.T, (plan.slices, 1))
        squared = np.zeros((shape.parts, len(WIDTHS), len(exact.rows)))
        probe = np.zeros((min(PROBE_TOKENS, len(exact.rows)), shape.hidden))
        for number in plan.experts_of(index):
            weights = plan.expert(index, number)
            smoothed = exact.expert(number, dict(weights))
            for states in copies:
                states.expert(number, dict(weights))
            for own, expert in enumerate(plan.places(number)):
                part = neurons(smoothed, own, plan.slices)
                self._compare(part, exact.carried(own), gates[expert], squared[expert], probe)
        if not np.isfinite(squared).all():
            raise UnsupportedModel(f"layer {index} computes NaN or infinity on this text.")
        self.popularity.append(_rounded((gates > 0).reshape(shape.experts, -1).mean(axis=1)))
        for shares, rows in shared_out(squared, gates):
            followed = rows[: len(probe), None]
            if followed.any():
                states = exact.fork(np.where(followed, probe, 0))
                self.probes.append(_Probe(index, shares, states))

    def _compare(
        self,
        weights: Weights,
        carried: tuple[Floats, Floats],
        gates: Doubles,
        squared: Doubles,
        probe: Doubles,
    ) -> None:
        """Compares one expert at each width with the exact one, on the rows it is given. Fills in
        `squared`, (widths, tokens): gate squared times squared error of the output. Adds to
        `probe`, (probe tokens, H), the error at PROBE_BITS."""
        chosen = np.flatnonzero(gates)
        rows, activation = self._exact.rows[chosen], self._blueprint.shape.activation
        want = feed(weights, rows, activation)[1]
        for place, bits in enumerate(WIDTHS):
            rounded = _rounded_to(weights, bits, self._blueprint.block, carried)
            error = feed(rounded, rows, activation)[1]
            error -= want
            error *= gates[chosen, None]
            squared[place, chosen] = np.square(error).sum(axis=1)
            if bits == PROBE_BITS:
                followed = chosen < len(probe)
                probe[chosen[followed]] += error[followed]

    def divergences(self) -> list[float]:
        """Returns the KL divergence of each probe's predictions. The head is read twice, in
        pieces."""
        plan, shape = self._blueprint, self._blueprint.shape
        size = min(PROBE_TOKENS, len(self._exact.rows))
        finals = [
            head_input(plan, states.states[:size])
            for states in (self._exact, *(probe.states for probe in self.probes))
        ]
        totals = [np.full(len(finals[0]), -np.inf) for _ in finals]
        for _, piece in plan.rows(plan.head):
            totals[0] = np.logaddexp(totals[0], _log_sum(logits_of(shape, finals[0], piece)))
        expected = np.zeros((len(finals), len(finals[0])))
        for _, piece in plan.rows(plan.head):
            chances = np.exp(logits_of(shape, finals[0], piece) - totals[0][:, None])
            for place, rows in enumerate(finals):
                logits = logits_of(shape, rows, piece)
                expected[place] += (chances * logits).sum(axis=1)
                if place:
                    totals[place] = np.logaddexp(totals[place], _log_sum(logits))
        losses = [total - mean for total, mean in zip(totals, expected, strict=True)]
        return [float((loss - losses[0]).mean()) for loss in losses[1:]]


def shared_out(squared: Doubles, gates: Doubles) -> Iterator[tuple[Doubles, NDArray[np.bool_]]]:
    """Divides squared errors (experts, widths, tokens) among the experts, first for ordinary rows
    and then for outliers. Yields their shares (experts, widths) of the error at PROBE_BITS, and a
    mask of those rows."""
    at = WIDTHS.index(PROBE_BITS)
    errors = squared[:, at].sum(axis=0)
    loud = errors > LOUD * np.median(errors)
    for rows in (~loud, loud):
        found = squared[:, :, rows].sum(axis=2)
        if rows is not loud:
            reached = np.count_nonzero(gates[:, rows], axis=1)
            found += found.sum(axis=0) / max(1, int(reached.sum()))
        total = found[:, at].sum()
        yield found / total if total > 0 else np.full_like(found, 1 / len(found)), rows


def _log_sum(logits: Doubles) -> Doubles:
    top = logits.max(axis=1)
    found: Doubles = top + np.log(np.exp(logits - top[:, None]).sum(axis=1))
    return found


def _rounded_to(
    weights: Weights, bits: int, block: int, carried: tuple[Floats, Floats]
) -> dict[str, Floats]:
    """Returns the weights after quantizing and dequantizing them."""
    into_gate, into_down = carried
    found = dict(weights)
    for name, into in (("gate", into_gate), ("up", into_gate), ("down", into_down)):
        matrix = np.ascontiguousarray(weights[name])
        found[name] = dequantize(*quantize(matrix, bits, block, into), bits)
    return found


def _rounded(values: Doubles) -> tuple[float, ...]:
    return tuple(float(f"{max(value, 0.0):.{DIGITS - 1}e}") for value in values)
