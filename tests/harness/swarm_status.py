"""What /status tells of a swarm, made up: as much of it as people are shown."""

from functools import cache
from typing import Any

from msgspec import convert, inspect, to_builtins

from coeld.diagnosis.devices import describe_devices
from coeld.diagnosis.verdict import decide
from coeld.wire.status import DaemonStatus

_type_info = cache(inspect.type_info)

MODEL = {
    "name": "tiny", "layers": 30, "experts": 8, "slices": 1,
    "trunk_bytes": 50, "lot_bytes": 1, "narrow_lot_bytes": 1,
}  # fmt: skip


def typed(partial: dict[str, Any], kind: type = DaemonStatus) -> Any:
    """Convert JSON that has only the keys which matter to a test. The others are zero or empty."""
    return convert(_completed(partial, _type_info(kind)), kind)


def _completed(value: Any, kind: inspect.Type) -> Any:
    match kind:
        case inspect.StructType(fields=fields):
            given = value or {}
            needed = {f.encode_name: f.type for f in fields if f.required or f.encode_name in given}
            return {key: _completed(given.get(key), item) for key, item in needed.items()}
        case inspect.NamedTupleType(fields=fields):
            return value or [0] * len(fields)
        case inspect.UnionType(types=(first, *_)):
            return None if value is None else _completed(value, first)
        case inspect.CollectionType(item_type=item):
            return [_completed(each, item) for each in value or ()]
        case inspect.DictType(value_type=item):
            return {key: _completed(each, item) for key, each in (value or {}).items()}
        case inspect.LiteralType(values=(first, *_)):
            return value or first
    zeros = {inspect.StrType: "", inspect.BoolType: False}
    return zeros.get(type(kind), 0) if value is None else value


def member(number: int, **fields: Any) -> dict[str, Any]:
    usual = {
        "node": f"{number:016x}", "name": f"raspberry-pi-in-the-attic-{number}", "status": "alive",
        "serving": 120, "narrow": 0, "memory_budget_bytes": 200, "cpu_load_percent": 100,
        "celsius": 61, "engine": True, "sparing": False, "failing": False, "opening": False,
        "read_only": False, "damaged_file": "", "disk_full": False,
    }  # fmt: skip
    return usual | fields


def swarm(*members: dict[str, Any], tokens: int = 0) -> dict[str, Any]:
    """As /status describes it."""
    nodes = [one["node"] for one in members]
    routes = {"covered": 240, "total": 240, "epoch": 3, "missing_bytes": 0, "narrow": 0}
    runs = [[layer, 0, 8] for layer in range(15)]
    routes["primary"] = dict.fromkeys(nodes[-2:], runs)
    versions = {"model": "tiny", "open": 1, "next": None, "requests": "serving"}
    status = {
        "node": {
            "me": nodes[-1], "members": [one | {"versions": versions} for one in members],
            "model": MODEL, "routes": routes, "lost_weights": "", "table_at_risk": "",
            "owners": dict.fromkeys(nodes, runs),
        },
        "engine": {
            "pid": 1, "trouble": "", "load_trouble": "", "kernels": {},
            "model": "tiny", "restarts": 0, "failed": False, "context_tokens": 8192,
            "token": {"predicted_us": 40_000, "measured_us": 50_000},
            "links": [{"node": nodes[0], "rtt_us": 420, "mb_per_s": 0}],
            "stats": {
                "requests": 2, "asked": {"tokens": tokens},
                "peers": {nodes[0]: {"calls": 1 + tokens, "failures": 0}},
            },
        },
        "sensors": {
            "memory": {"total_bytes": 1, "available_bytes": 1, "pressure_percent": 0},
            "heat": {
                "celsius": 84, "limit_celsius": 85, "clock_mhz": 0, "clock_full_mhz": 0,
                "complaints": ["under-voltage"],
            },
            "battery": None, "disk": {"free_bytes": 10**10, "read_mb_per_s": 0}, "gpus": [],
        },
        "storage": {"read_only": "", "damaged": [], "full": "", "reserve_bytes": 0},
        "weights": {
            "fetching": "", "download": None, "error": "", "fetched_bytes": 0, "sent_bytes": 0,
        },
        "models": [
            {"name": "tiny", "kind": "chat", "default": True, "state": "open", "devices": nodes}
        ],
        "installs": [],
        "network": {"encrypted": False, "members": [], "paths": [], "token_trouble": ""}
        | {"excluded_by": "", "locked_out": []},
        "versions": {"coeld": "1"},
        "agent": {
            "rss_bytes": 1, "uptime_s": 600, "default_model": "tiny", "store_dir": "/my models",
            "store_trouble": "", "store_listed": True, "model_source": "",
            "budget_is_measured": False,
        },
        "api": {"requests": 3, "completed": 2, "broken": 1},
        "bus": {
            "links": [
                {"node": node, "host": "10.0.0.2", "port": 1884}
                | {"up": node != nodes[1], "external": False}
                for node in nodes[:-1]
            ],
            "older": [], "newer": [],
        },
    }  # fmt: skip
    return judged(status)


def judged(status: dict[str, Any], now: float = 0.0) -> dict[str, Any]:
    """Add the verdict and the list of devices, as the daemon does."""
    whole = typed(status)
    return status | to_builtins({"verdict": decide(whole, now), "devices": describe_devices(whole)})


def path_to(device: dict[str, Any], error: str | None = None, **fields: Any) -> dict[str, Any]:
    """Make an entry of `network.paths`: a working cable, or one that has failed with `error`."""
    address = "10.0.0.2:1884"
    usual = {
        "node": device["node"], "name": device["name"], "adapter": "eth0", "kind": "cable",
        "address": None if error else address, "rtt_us": 310, "lost_cable": False,
        "reaches_us": None if error else True,
        "tried": [{"address": address, "adapter": "eth0", "error": error}],
    }  # fmt: skip
    return usual | fields
