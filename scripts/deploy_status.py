"""Decides from the hosts' reports when a rolling upgrade may restart a host, and when it is back.

A report is the result of the step `report` in deploy_host.py. Either release may be 0.6.0, so this
file reads only the fields of /status and /auction that 0.6.0 has. It does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

Report = dict[str, Any]
Member = dict[str, Any]
Placement = dict[str, Any]
"""Holds the `status` and `auction` of one open model, as one host sees them."""


def node_of(report: Report) -> str:
    return report["status"]["node"]["me"]


def present(report: Report) -> dict[str, str]:
    """Return the names of the running members by their ids, including the host's own."""
    members = report["status"]["node"]["members"]
    return {one["node"]: one["name"] for one in members if one["status"] == "alive"}


def is_removed(report: Report) -> bool:
    return bool(report["status"]["network"]["excluded_by"])


def has_running_answers(report: Report) -> bool:
    """`requests` lists what the host has received, and its engine counts what it coordinates."""
    stats = report["status"]["engine"]["stats"]
    return bool(report["status"]["requests"] or stats.get("requests") or stats.get("waiting"))


def served_models(report: Report) -> list[str]:
    """Return the models that can answer, and for which the host does all that is asked of it."""
    node = node_of(report)
    return [
        name for name, model in report["models"].items() if not any(_share_problems(model, node))
    ]


def unserved(report: Report, node: str, models: Sequence[str]) -> Iterator[str]:
    """Yield why a member does not serve its share of these models, as far as they are in use."""
    for model in report["status"]["models"]:
        name = model["name"]
        if name not in models or model["state"] == "closed":
            continue
        if name in report["models"]:
            yield from _share_problems(report["models"][name], node)
            if _is_changing(report["models"][name]):  # the member may be about to get a share
                yield f"{name} is being divided anew."
        elif node == node_of(report):
            yield f"it has not opened {name} yet."


def restart_obstacles(report: Report, node: str) -> Iterator[str]:
    """Yield the temporary states of the swarm in which it may not be able to spare a member."""
    for name, model in report["models"].items():
        if not _is_covered(model):  # it cannot answer anyway, and the upgrade may be the remedy
            continue
        if _is_changing(model):
            yield f"{name} is being divided anew."
        for other in sorted(_replaced(model) - {node}):
            yield f"standbys are serving the share of {model['auction']['names'][other]}."
        for other, member in present(report).items():
            if other != node and other in model["status"]["engine"]["stats"].get("avoided", {}):
                yield f"requests are avoiding {member}."


def outages(report: Report, peers: Sequence[Report]) -> Iterator[str]:
    """Yield a reason for each model that the other members cannot serve without this host.

    `peers` are the reports of the other hosts in its swarm. A paused member is no standby: it gets
    work only after the model has been divided anew.
    """
    for name, model in report["models"].items():
        primary = model["status"]["node"]["routes"]["primary"]
        if not _is_covered(model) or node_of(report) not in primary:
            continue
        others = {n: one for n, one in _with_model(model).items() if n != node_of(report)}
        standbys = {n: one for n, one in others.items() if n in primary or not one["sparing"]}
        if not others:
            yield f"no other running member has {name}, so requests fail."
        elif not _fits(model, others):
            yield f"the others have too little memory for {name}, so requests fail or use 4 bits."
        elif not _fits(model, standbys):
            yield f"a paused member has to load part of {name}, so requests wait or fail."
        elif others.keys() <= {node_of(peer) for peer in peers if _lacks_files(peer, name)}:
            yield f"no other member has all files of {name}, so requests may fail."


def _with_model(model: Placement) -> dict[str, Member]:
    """Return the running members that have the model open. The auction's offers cannot tell that,
    because they include members that have left since its last round."""
    name = model["auction"]["model"]
    return {
        one["node"]: one
        for one in model["status"]["node"]["members"]
        if one["versions"] and one["versions"]["model"] == name and one["versions"]["open"]
    }


def _share_problems(model: Placement, node: str) -> Iterator[str]:
    """The swarm gives no share to a member that cannot load one, so having none proves nothing."""
    name, member = model["auction"]["model"], _with_model(model).get(node)
    if member is None:
        yield f"it has not opened {name} yet."
    elif member["failing"] or member["untested"]:
        yield f"it cannot load its share of {name}, or has not passed its test."
    if node in _replaced(model) or not _is_covered(model):
        yield f"it does not serve its share of {name} yet."


def _replaced(model: Placement) -> set[str]:
    """A member that is only left out for its speed has its share loaded, and can take it back."""
    return {*model["auction"]["replaced"]} - {*model["status"]["node"]["routes"]["left_out"]}


def _is_covered(model: Placement) -> bool:
    routes = model["status"]["node"]["routes"]
    return 0 < routes["total"] == routes["covered"]


def _is_changing(model: Placement) -> bool:
    auction, routes = model["auction"], model["status"]["node"]["routes"]
    return bool(auction["round_due"] or (auction["round"] or {}).get("open") or routes["next"])


def _lacks_files(report: Report, name: str) -> bool:
    model = report["models"].get(name)
    return bool(model and model["status"]["weights"]["missing_blobs"])


def _fits(model: Placement, members: dict[str, Member]) -> bool:
    """Estimate whether these members can serve the model from their memory or from their disks.

    /status does not tell the memory that offloading itself needs, so the estimate is optimistic.
    """
    auction, trunk_bytes = model["auction"], model["status"]["node"]["model"]["trunk_bytes"]
    servable_bytes = sum(
        max(offer["memory_bytes"], members[offer["node"]]["offload_bytes"]) - trunk_bytes
        for offer in auction["offers"]
        if offer["node"] in members and offer["memory_bytes"] > trunk_bytes
    )
    return servable_bytes >= auction["model_bytes"] - trunk_bytes
