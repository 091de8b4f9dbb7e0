"""Tells the user, from the headers alone, which weights an import rounds."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from coeld.importing.families.drawing import Blueprint
from coeld.importing.families.family import PARTS, TensorSource
from coeld.importing.formats.checkpoint import Checkpoint
from coeld.importing.ngram_import import ngram_import
from coeld.importing.quantize.precision import Precision, plan_import, source_block
from coeld.importing.quantize.requantizer import Requantizer, Role
from coeld.importing.quantize.transcoder import Transcoder
from coeld.store.onnx_blobs import FLOAT_BITS
from coeld.store.shape import RATES, trunk_matrices
from coeld.store.tile_formats import RUN

KEEP_ALL: Final = "Only --bits 32 --trunk-bits 32 keeps all values, in a much larger model."
USUAL_FLOATS: Final = {
    "the gates of the recurrent layers": RATES,
    "the projection of the per-layer embeddings": ("ple_in",),
}
"""Many quantized files have these few rows as floats. They are listed, but get no warning: their
input has 8 bits too, and the only way to keep them is a model in float32."""


class Loss(NamedTuple):
    """Says that some weights are rounded."""

    bits: int
    what: str


def loss_report(
    checkpoint: Checkpoint, precision: Precision, others: Iterable[Loss] = ()
) -> Iterator[str]:
    """Yields the lines to show before an import. `others` are the losses of its optional parts.
    Raises BadModelFile, UnsupportedModel."""
    plan, builder = plan_import(checkpoint, precision)
    losses = {role: losses_of(plan, builder, role) for role in Role}
    found = [loss for each in losses.values() for loss in each]
    if (table := ngram_import(plan, precision)) and table.rounded_bits:
        found.append(Loss(table.rounded_bits, "the embedding table"))
    yield from loss_lines([*found, *others])
    if precision.bits is not None:
        return
    if isinstance(builder, Transcoder):
        roles = (role for role in Role if role != Role.TRUNK or not precision.trunk_bits)
        usual = tuple(USUAL_FLOATS)
        if any(not loss.what.startswith(usual) for role in roles for loss in losses[role]):
            yield (
                "warning: the source's float matrices are rounded, because coeld cannot store them "
                f"beside quantized ones. {KEEP_ALL}"
            )
    elif any(s.kind(checkpoint, prefix) for role in Role for s, prefix in _matrices(plan, role)):
        yield f"warning: {_why_requantized(plan, precision)}"


def loss_lines(losses: Iterable[Loss]) -> Iterator[str]:
    """Yields one line for each width."""
    by_bits: dict[int, list[str]] = {}
    for bits, what in losses:
        by_bits.setdefault(bits, []).append(what)
    for bits in sorted(by_bits):
        yield f"rounded to {bits} bits: {'; '.join(by_bits[bits])}"


def losses_of(plan: Blueprint, builder: Requantizer | Transcoder, role: Role) -> list[Loss]:
    """Returns what is rounded of the matrices in this role, with their types in a GGUF file."""
    types: dict[int, set[str]] = {}
    for source, prefix in _matrices(plan, role):
        kind = source.kind(plan.checkpoint, prefix)
        for bits in builder.rounded_bits(role, kind):
            types.setdefault(bits, set()).add(
                plan.checkpoint.tensors[source.full_name(prefix)].type or kind
            )
    which = role.value if len(types) == 1 else f"part of {role.value}"
    if role == Role.TRUNK:
        only = (what for what, names in USUAL_FLOATS.items() if _rounds_only(names, plan, builder))
        which = next(only, which)
    return [
        Loss(bits, which + (f" (from {', '.join(sorted(names))})" if all(names) else ""))
        for bits, names in types.items()
        if bits != FLOAT_BITS
    ]


def _rounds_only(
    names: tuple[str, ...], plan: Blueprint, builder: Requantizer | Transcoder
) -> bool:
    return all(
        builder.rounded_bits(Role.TRUNK, source.kind(plan.checkpoint, prefix)) == {FLOAT_BITS}
        for source, prefix in _matrices(plan, Role.TRUNK, without=names)
    )


def _matrices(
    plan: Blueprint, role: Role, without: tuple[str, ...] = ()
) -> Iterator[tuple[TensorSource, str]]:
    """Yields sources with their layer's prefix. One expert stands for all of its layer."""
    if role == Role.ENDS:
        ends = plan.embedding, plan.head, *plan.output_gates.values()
        yield from ((source, "") for source in ends)
        return
    for layer, trunk in enumerate(plan.trunk_sources):
        if role == Role.TRUNK:
            names = (
                name
                for name, _n, _k in trunk_matrices(plan.shape, False, layer)
                if name not in without
            )
            yield from ((source, plan.prefix(layer)) for name in names for source in trunk[name])
        elif plan.experts_of(layer):
            yield from ((plan.expert_sources[0][part], plan.prefix(layer)) for part in PARTS)


def _why_requantized(plan: Blueprint, precision: Precision) -> str:
    block, lost = source_block(plan), "so the source's quantized values are rounded again."
    if block and precision.slices:
        return (
            f"--slices {precision.slices} cuts this file's blocks of {block} weights, {lost} Leave "
            "the option out to keep its values and size."
        )
    if plan.block < RUN:
        return f"this model's widths are not multiples of {RUN}, {lost} {KEEP_ALL}"
    return f"its experts are not quantized, {lost} {KEEP_ALL}"
