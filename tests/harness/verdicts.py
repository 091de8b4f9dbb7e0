"""Gives the verdict on a swarm of three whose status a test has changed."""

import copy
import time
from functools import reduce
from operator import getitem
from typing import Any

from coeld.wire.status import DaemonStatus, Verdict
from tests.harness.swarm_status import judged, member, swarm, typed

NOW = time.mktime((2026, 3, 14, 22, 0, 0, 0, 0, -1))
KITCHEN, ATTIC, GARAGE = (member(n, name=s) for n, s in enumerate(("kitchen", "attic", "garage")))
ALONE = {"node.members": [GARAGE]}
UNCOVERED = {"node.routes.covered": 60}
SHORT = UNCOVERED | {"node.routes.missing_bytes": 412_300_000}


def seen(device: dict[str, Any], ago_s: int = 34 * 60) -> dict[str, Any]:
    return {"node": device["node"], "name": device["name"], "last_seen": int(NOW) - ago_s}


def verdict_of(changes: dict[str, Any]) -> Verdict:
    return status_of(changes).verdict


def status_of(changes: dict[str, Any]) -> DaemonStatus:
    """Return garage's status in a healthy swarm of three, after setting these dotted keys."""
    status = copy.deepcopy(swarm(KITCHEN, ATTIC, GARAGE))
    status["network"] |= {"encrypted": True, "members": [seen(KITCHEN), seen(ATTIC)]}
    for dotted, value in changes.items():
        *parents, key = dotted.split(".")
        section = status
        for parent in parents:
            section = section[parent]
        section[key] = value
    whole = typed(judged(status, NOW))
    document = whole.to_json()
    for dotted in changes:  # a mistyped key raises KeyError
        reduce(getitem, dotted.split("."), document)
    return whole
