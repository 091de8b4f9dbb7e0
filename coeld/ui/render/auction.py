"""Renders `coeld auction`: the round, its offers and bids, and the owners of the experts."""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Final

from coeld.ids import NodeId
from coeld.ui.render.columns import shortened, table, wrapped
from coeld.ui.render.pace import delivered_text, pace_text
from coeld.ui.render.swarm_summary import rounded_rtt, workload_text
from coeld.units import duration_text
from coeld.wire.status_auction import (
    AuctionStatus,
    BidStatus,
    OfferStatus,
    OwnerStatus,
    RoundStatus,
)

IDLE_SHOWN: Final = 8
"""The table of offers has at most so many devices that got nothing."""
OUTCOMES: Final = {
    "won": "won",
    "tied": "tied",
    "fewer_offers": "knew fewer offers",
}

Namer = Callable[[NodeId], str]


def auction_text(status: AuctionStatus) -> str:
    def name(node: NodeId) -> str:
        return shortened(status.names.get(node, node))

    alone = sum(offer.replica for offer in status.offers)
    bids = _bids(status.round, name, alone) if status.round else ()
    parts = _opening(status), _offers(status, name), bids, _owners(status, name)
    return "\n\n".join(filter(None, ("\n".join(lines) for lines in parts)))


def _opening(status: AuctionStatus) -> Iterator[str]:
    model = f"{status.model} ({status.model_bytes / 1e6:,.0f} MB)"
    if last := status.round:
        when = "still open" if last.open else f"{duration_text(last.age_s)} ago"
        event = "the model was opened" if last.event == "start" else last.event
        text = f"Round {last.number} for {model}, {when}. Cause: {event}."
        if all(offer.memory_bytes < status.model_bytes for offer in status.offers):
            text += " No device has room for the whole model."
        yield from wrapped(text)
    elif not status.missing_bytes:
        yield from wrapped(f"No bid for {model} has arrived yet. Devices first measure links.")
    if status.missing_bytes:
        missing = f"{max(1, round(status.missing_bytes / 1e6)):,} MB of memory are missing"
        yield from wrapped(f"No layout of {model} fits these offers: {missing}.")


def _offers(status: AuctionStatus, name: Namer) -> Iterator[str]:
    shown = sum(1 for offer in status.offers if offer.share or offer.replica) + IDLE_SHOWN
    rows = [("offer", "memory", "decode", "prefill", "RTT", "gets")]
    rows += [
        (
            name(offer.node),
            f"{offer.memory_bytes / 1e6:,.0f} MB",
            f"{offer.decode_mb_per_s / 1000:.1f} GB/s",
            _prefill_text(offer.prefill_mb_per_s / 1000),
            "-" if offer.rtt_us is None else rounded_rtt(offer.rtt_us),
            _award(offer),
        )
        for offer in status.offers[:shown]
    ]
    yield from table(rows, "<>>>>")
    if hidden := status.offers[shown:]:
        yield f"and {len(hidden)} more without a share; --json lists them"
    for offer in status.offers[:shown]:
        if text := pace_text(offer):
            yield from wrapped(f"{name(offer.node)} is now {text}.")
        if text := delivered_text(name(offer.node), offer.delivered):
            yield from wrapped(text)
    if status.measured_tokens_per_s and status.predicted_tokens_per_s:
        yield from wrapped(
            f"Decode now: {status.measured_tokens_per_s:.1f} tok/s measured, "
            f"{status.predicted_tokens_per_s:.1f} tok/s predicted for a short context."
        )


def _prefill_text(gmac_per_s: float) -> str:
    return f"{gmac_per_s:.1f} GMAC/s" if gmac_per_s < 10 else f"{gmac_per_s:.0f} GMAC/s"


def _award(offer: OfferStatus) -> str:
    if not offer.reason:
        return "-"
    if offer.share:
        return f"{100 * offer.share:.0f} %, {offer.reason}"
    return "100 %, answers alone" if offer.replica else f"nothing: {offer.reason}"


def _bids(last: RoundStatus, name: Namer, alone: int) -> Iterator[str]:
    """`alone` counts the devices that get a full copy besides the winner's layout."""
    rows = [("bid", "price", "decode", "prefill", "result")]
    rows += [
        (
            name(bid.bidder) if bid.bidder else "-",
            f"{bid.price_ns / 1e6:.1f} ms",
            f"{bid.decode_tokens_per_s:.1f} tok/s" if bid.decode_tokens_per_s else "-",
            f"{bid.prefill_tokens_per_s:.0f} tok/s" if bid.prefill_tokens_per_s else "-",
            f"{_outcome(bid, last)}: {_structure(bid, name)}"
            + (f", and a full copy on {alone} more" if alone and bid.outcome == "won" else ""),
        )
        for bid in last.bids
    ]
    yield from table(rows, "<>>>")
    text = (
        "Each device bids a layout of the whole model, unless it knows a better bid. The price is "
        "the predicted time of a request, prefill included, per token of its answer, for "
        f"{workload_text(last.workload)}. The lowest wins, and a hash breaks ties."
    )
    if last.requantized_layers:
        text += f" The winner requantizes {last.requantized_layers} layers, which raises its price."
    yield from wrapped(text)


def _outcome(bid: BidStatus, last: RoundStatus) -> str:
    if bid.outcome == "dearer":  # the rounded prices may be equal
        more_ns = bid.price_ns - last.bids[0].price_ns
        more = f"{more_ns / 1e6:.1f} ms" if more_ns >= 1e5 else f"{more_ns / 1e3:.3g} µs"
        return f"lost by {more}"
    return "leads" if last.open and bid.outcome == "won" else OUTCOMES[bid.outcome]


def _structure(bid: BidStatus, name: Namer) -> str:
    sizes = [len(stage) for stage in bid.stages]
    if len({node for stage in bid.stages for node in stage}) == 1:
        return f"all on {name(bid.stages[0][0])}"
    if len(sizes) == 1:
        return f"{sizes[0]} devices share each layer"
    if max(sizes) == 1:
        return f"a pipeline of {len(sizes)} devices"
    return f"a pipeline of {' + '.join(map(str, sizes))} devices"


def _owners(status: AuctionStatus, name: Namer) -> Iterator[str]:
    if status.round and status.round_in_use not in (None, status.round.number):
        yield from wrapped(
            f"The owners of round {status.round_in_use} answer until the new ones have loaded."
        )
    if replaced := ", ".join(map(name, status.replaced)):
        how = "Standbys compute" if status.owners else "No standby is left for"
        yield from wrapped(f"{how} the share of {replaced}.")
    if status.owners:
        is_divided = any(row.experts and len({*row.devices}) > 1 for row in status.owners)
        title = (
            f"owners (of each expert's {status.slices} slices of neurons)"
            if is_divided
            else "owner"
        )
        rows = [("layers", "experts", title), *(_owner(row, name) for row in status.owners)]
        yield from table(rows, "<<")


def _owner(row: OwnerStatus, name: Namer) -> tuple[str, str, str]:
    layers = _range(*row.layers)
    if row.experts is None:
        return layers, "dense", ", ".join(map(name, row.devices))
    return layers, _range(*row.experts), _slices(row.devices, name)


def _slices(devices: Sequence[NodeId], name: Namer) -> str:
    if len({*devices}) == 1:
        return name(devices[0])
    parts = []
    for node, same in groupby(range(len(devices)), devices.__getitem__):
        first, *others = same
        numbers = _range(first, first + 1 + len(others))
        parts.append(f"{name(node)} (slice{'s' * bool(others)} {numbers})")
    return ", ".join(parts)


def _range(first: int, stop: int) -> str:
    return f"{first}-{stop - 1}" if stop - first > 1 else str(first)
