"""Lists situations of a swarm, each with the headline and the command of its verdict.

Every sentence that a verdict can contain must occur in one of them.
"""

from typing import Any

from coeld.diagnosis.absence import SEARCHING
from coeld.diagnosis.advice import OTHER_KEY, REFUSED
from coeld.diagnosis.verdict import UNLOADED
from tests.harness.swarm_status import member, path_to
from tests.harness.verdicts import ALONE, ATTIC, GARAGE, KITCHEN, SHORT, UNCOVERED, seen

BLOCKED = {"node.routes.blocked_by": [ATTIC["node"]]}


def relapsed(cause: str) -> dict[str, Any]:
    return {"relapses": 2, "relapse_cause": cause, "untested": True}


UNPLUGGED = {"node.members": [KITCHEN | {"status": "dead"}, ATTIC, GARAGE]}
EMPTY = {"node.model": None, "models": [], "engine.trouble": "no model", "agent.default_model": ""}
NEW = ALONE | EMPTY | {"network.encrypted": False, "network.members": []}
REMOVED = ALONE | {"network.members": [], "network.excluded_by": "attic"}
DOWNLOAD = {"weights.download": {"done_bytes": 30, "total_bytes": 120, "remaining_s": 9.0}}
OPENING = {"opening": True, "versions": {"model": "tiny"}}
INSTALL = {"name": "big", "device": "attic", "progress": None}
ENCODER = {"name": "minilm", "kind": "embedding", "default": False, "devices": [GARAGE["node"]]}
AWAY, REMOVE = "kitchen has been away since 21:26", "coeld remove kitchen --gone"
REJOIN = "coeld leave && coeld join CODE"
ADD = "coeld model add granite-3.1-1b-a400m --store '/my models'"
PAIR = {"network.members": [seen(KITCHEN)], "node.members": [KITCHEN | {"status": "dead"}, GARAGE]}
FROZEN = UNPLUGGED | {"network.paths": [path_to(KITCHEN)]}
BROKER = {"host": "hub", "port": 1, "external": True, "up": False, "trouble": "No"}
HOUSE = {"name": "me--house", "label": "me/house", "targets": ["big", "tiny"], "answering": "tiny"}
BIG = {"name": "big", "kind": "chat", "default": False, "devices": []}
SMALL = BIG | {"name": "small", "state": "closed", "devices": [GARAGE["node"]]}
TINY = SMALL | {"name": "tiny", "state": "open"}
TAKING_TURNS = UNPLUGGED | SHORT | {
    "fallbacks": [HOUSE | {"targets": ["tiny", "small"], "answering": "small"}],
    "agent.default_model": "small",
}  # fmt: skip
PAUSED_ALONE = UNCOVERED | {"node.members": [GARAGE | {"sparing": True}]}
FULL = {"node.members": [KITCHEN, ATTIC, GARAGE | {"disk_full": True}], "storage.full": "/store"}
READ_ONLY = {"node.members": [KITCHEN, ATTIC, GARAGE | {"read_only": True}]}
BAD_BLOB = {"engine.load_trouble": f"blob /store/{'a' * 64} is missing or damaged"}
BAD_FETCH = {"engine.load_trouble": f"1 of 1 blobs could not be fetched, such as /{'a' * 64}."}
ONLY_COPY = {"models": [BIG | {"name": "tiny", "devices": [GARAGE["node"]]}]}


def found(condition: str) -> dict[str, Any]:
    return {"health": [{"node": ATTIC["node"], "condition": condition}]}


SITUATIONS = {
    "well": ({}, "ready: tiny can answer on a swarm of 3 devices.", ""),
    "left after a removal": (ALONE | {"network.members": []}, "ready: tiny can answer on this", ""),
    "paused": ({"node.members": [KITCHEN | {"sparing": True}, ATTIC, GARAGE]}, "ready: ", ""),
    "paused and alone": (
        PAUSED_ALONE | {"network.members": [], "models": [TINY]},
        "ready: tiny is unloaded, and the next request loads it.",
        "",
    ),
    "paused, alone and asked": (
        PAUSED_ALONE | {"network.members": [], "models": [TINY | {"waiting": 1}]},
        "starting: tiny is being loaded.",
        "",
    ),
    "suspected": ({"node.members": [KITCHEN | {"status": "suspect"}, ATTIC, GARAGE]}, "ready", ""),
    "no memory for prompts": (
        {"node.members": [KITCHEN | {"lacks_kv_memory": True}, ATTIC, GARAGE]},
        "degraded: Memory is so short on kitchen that only short prompts fit.",
        "",
    ),
    "keeps dying": (
        {"node.members": [KITCHEN | relapsed("died"), ATTIC, GARAGE]},
        "degraded: The engine of kitchen keeps dying.",
        "",
    ),
    "a needed device keeps miscomputing": (
        {"node.members": [KITCHEN, ATTIC | relapsed("wrong"), GARAGE]} | BLOCKED,
        "unavailable: Wrong results keep being computed on attic.",
        "",
    ),
    "a needed device keeps dying": (
        {"node.members": [KITCHEN, ATTIC | relapsed("died"), GARAGE]} | BLOCKED,
        "unavailable: The engine of attic keeps dying.",
        "",
    ),
    "keeps slowing down": (
        {"node.members": [KITCHEN | {"keeps_slowing": True}, ATTIC, GARAGE]},
        "degraded: The processor of kitchen keeps slowing down.",
        "",
    ),
    "has passed its test": (
        {"node.members": [KITCHEN | relapsed("wrong") | {"untested": False}, ATTIC, GARAGE]},
        "ready",
        "",
    ),
    "unloaded": ({"node.model": None, "engine.trouble": UNLOADED}, "ready: tiny is unloaded", ""),
    "reduced images": (
        {"models": [TINY | {"default": True, "reduces_images": True}]},
        "ready: tiny can answer on a swarm of 3 devices. Memory is short, so tiny sees large",
        "",
    ),
    "only embeddings": (EMPTY | {"models": [ENCODER]}, "ready: Embedding models", ""),
    "a second model is installed": ({"installs": [INSTALL]}, "ready: ", ""),
    "opening": ({"node.model": None, "engine.trouble": "opening"}, "starting: tiny is being", ""),
    "loading": (UNCOVERED, "starting: tiny is being loaded.", ""),
    "fetching": (UNCOVERED | DOWNLOAD, "starting: This device is fetching its part of tiny.", ""),
    "installing": (
        EMPTY | {"installs": [INSTALL]},
        "starting: big is being installed on attic",
        "",
    ),
    "store not scanned yet": (NEW | {"agent.store_listed": False}, "starting: This device is", ""),
    "the needed one is still fetching": (
        SHORT | {"node.members": [KITCHEN | OPENING, ATTIC, GARAGE]},
        "starting: tiny is being fetched or opened on kitchen.",
        "",
    ),
    "just fallen silent": (
        {
            "node.members": [KITCHEN | {"status": "suspect"}, ATTIC, GARAGE],
            "network.paths": [path_to(KITCHEN, REFUSED)],
        },
        "ready: ",
        "",
    ),
    "broker down": (
        {"bus.links": [BROKER]},
        "degraded: The MQTT broker hub:1 cannot be used.",
        "",
    ),
    "a model of unknown origin is missing": (
        NEW | {"agent.default_model": "mine"},
        "unavailable: mine is not installed.",
        "coeld model add SOURCE --name mine --store '/my models'",
    ),
    "cold start": (ALONE | SHORT | {"agent.uptime_s": 2}, "starting: This device is looking", ""),
    "lost just after the start": (UNPLUGGED | {"agent.uptime_s": 2}, f"degraded: {AWAY}", REMOVE),
    "token search": (NEW | {"network.token_trouble": SEARCHING}, "starting: This device is", ""),
    "taking over": (UNPLUGGED | UNCOVERED, f"starting: {AWAY}, and the rest of the swarm is", ""),
    "engine died": (
        {"engine.restarts": 1, "engine.trouble": "the engine died"},
        "starting: The engine died.",
        "",
    ),
    "unplugged": (UNPLUGGED, f"degraded: {AWAY}.", REMOVE),
    "unplugged, after a restart": ({"node.members": [ATTIC, GARAGE]}, f"degraded: {AWAY}.", REMOVE),
    "away for days": (
        UNPLUGGED | {"network.members": [seen(KITCHEN, 2 * 86400)]},
        "degraded: kitchen has been away since 2026-03-12 22:00.",
        REMOVE,
    ),
    "two away": (ALONE, "degraded: attic and kitchen have been away", ""),
    "many away, with odd names": (
        {"network.members": [seen(member(n, name=f"pi {n}; x")) for n in range(5, 9)]},
        "degraded: pi 5; x, pi 6; x and 2 more have",
        "",
    ),
    "one away, with an odd name": (
        {"network.members": [seen(member(5, name="pi 5; x"))]},
        "degraded: pi 5; x has been away",
        "coeld remove 'pi 5; x' --gone",
    ),
    "the own cable is pulled": (
        ALONE | {"network.paths": [path_to(one, "no answer") for one in (KITCHEN, ATTIC)]},
        "degraded: attic and kitchen have been away",
        "",
    ),
    "the only other member is silent": (PAIR, f"degraded: {AWAY}.", ""),
    "the only other daemon was killed": (
        PAIR | {"network.paths": [path_to(KITCHEN, REFUSED)]},
        f"degraded: {AWAY}.",
        REMOVE,
    ),
    "the only other member has stopped": (
        PAIR | {"node.members": [KITCHEN | {"status": "left"}, GARAGE]},
        f"degraded: {AWAY}.",
        REMOVE,
    ),
    "stopped since its port was last probed": (
        FROZEN | {"node.members": [KITCHEN | {"status": "left"}, ATTIC, GARAGE]},
        f"degraded: {AWAY}.",
        REMOVE,
    ),
    "the desktop sleeps": (
        UNPLUGGED | {"fallbacks": [HOUSE], "models": [BIG]},
        f"degraded: {AWAY}. The running devices cannot serve big. me/house falls back from big to",
        "",
    ),
    "the fallback waits for a request": (
        TAKING_TURNS | {"models": [SMALL, TINY]},
        f"degraded: {AWAY}. me/house falls back from tiny to small.",
        "",
    ),
    "the fallback is open, and waits for memory": (
        UNPLUGGED | SHORT | {"fallbacks": [HOUSE], "models": [TINY, TINY | {"name": "big"}]},
        f"degraded: {AWAY}. me/house falls back from big to tiny.",
        "",
    ),
    "the fallback does not fit either": (
        TAKING_TURNS | {"models": [SMALL | {"missing_bytes": 1}, TINY]},
        f"unavailable: {AWAY}, and the rest cannot answer.",
        "",
    ),
    "frozen": (FROZEN, f"degraded: {AWAY}.", ""),
    "frozen, or on another broker": (FROZEN | {"bus.links": [BROKER]}, f"degraded: {AWAY}.", ""),
    "only brokers are allowed": (
        UNPLUGGED | {"bus.links": [BROKER], "bus.topology": "external"},
        "degraded: The MQTT broker hub:1 cannot be used, and",
        "",
    ),
    "only brokers are allowed, without a key": (
        UNPLUGGED | {"bus.links": [BROKER], "bus.topology": "external", "network.encrypted": False},
        "degraded: The MQTT broker hub:1 cannot be used, and",
        "",
    ),
    "dead without a key": (UNPLUGGED | {"network.encrypted": False}, "degraded: kitchen has", ""),
    "removed": (REMOVED, "degraded: This device was removed", REJOIN),
    "another missed the key": (
        UNPLUGGED | {"network.paths": [path_to(KITCHEN, OTHER_KEY)]},
        "degraded: The swarm's key on kitchen differs from this device's.",
        "",
    ),
    "a namesake is away": (
        {"network.members": [seen(member(5, name="attic"))]},
        "degraded: attic has been away",
        f"coeld remove {member(5, name='attic')['node']} --gone",
    ),
    "always on Wi-Fi": ({"network.paths": [path_to(ATTIC, kind="wifi")]}, "ready: ", ""),
    "cable pulled": (
        {"network.paths": [path_to(ATTIC, kind="wifi", lost_cable=True)]},
        "degraded: The link to attic fell back from a cable to Wi-Fi",
        "coeld doctor --accept-links",
    ),
    "link cut": (
        {"network.paths": [path_to(ATTIC, "no answer")]},
        "degraded: This device cannot reach attic directly.",
        "coeld doctor",
    ),
    "firewall": (
        {"network.paths": [path_to(ATTIC, reaches_us=False)]},
        "degraded: attic cannot reach this device.",
        "",
    ),
    "slow device": ({"engine.stats.avoided": {ATTIC["node"]: "slow"}}, "degraded: Requests", ""),
    "old version": ({"bus.older": [ATTIC]}, "degraded: The version of coeld on attic is older", ""),
    "store unmounted": ({"agent.store_trouble": "gone"}, "degraded: The model store", ""),
    "requantized": ({"node.routes.narrow": 8}, "degraded: Memory is short", "coeld invite"),
    "slow offloading": (
        {
            "node.routes.offload_slowdown": 3.0,
            "node.members": [KITCHEN | {"stays_wide": True}, ATTIC, GARAGE],
        },
        "degraded: Memory is short, so parts of",
        "coeld invite",
    ),
    "damaged elsewhere": (
        {"node.members": [KITCHEN | {"failing": True}, ATTIC, GARAGE]},
        "degraded: Some weights cannot be loaded on kitchen.",
        "",
    ),
    "read-only card": (
        {"node.members": [KITCHEN | {"read_only": True}, ATTIC, GARAGE]},
        "degraded: The card or disk of kitchen is read-only.",
        "",
    ),
    "a member is locked out": (
        {"network.locked_out": [{"node": "5" * 16, "name": "shed", "last_seen": None}]},
        "degraded: shed is locked out",
        "coeld remove shed --gone",
    ),
    "file lost here": (
        {"storage.damaged": [{"path": "/state/keys.json", "advice": "Delete it.", "model": ""}]},
        "degraded: /state/keys.json on this device is damaged.",
        "",
    ),
    "file lost elsewhere": (
        {"node.members": [KITCHEN | {"damaged_file": "/state/keys.json"}, ATTIC, GARAGE]},
        "degraded: /state/keys.json on kitchen is damaged.",
        "",
    ),
    "one copy of the table": ({"node.table_at_risk": "64 MB"}, "degraded: The disks are too", ""),
    "no copy of the table": ({"node.lost_weights": "No device"}, "unavailable: Some weights", ""),
    "too little memory": (SHORT, "unavailable: The devices have too little", "coeld invite"),
    "the needed one is away": (UNPLUGGED | SHORT, f"unavailable: {AWAY}, and the rest cannot", ""),
    "the only model is away": (UNPLUGGED | EMPTY, f"unavailable: {AWAY}", ""),
    "the only copy is away": (
        UNPLUGGED | UNCOVERED | {"node.lost_weights": "They left"},
        f"unavailable: {AWAY}",
        "",
    ),
    "removed and too small": (REMOVED | SHORT, "unavailable: This device was removed", REJOIN),
    "joined, and has met nobody": (
        ALONE | EMPTY | {"network.members": []},
        "unavailable: This device cannot reach the rest of its swarm.",
        "coeld doctor",
    ),
    "joined behind a firewall": (
        ALONE | {"network.members": [], "network.paths": [path_to(ATTIC, "no answer")]},
        "degraded: This device cannot reach the rest of its swarm.",
        "coeld doctor",
    ),
    "just joined": (
        ALONE | EMPTY | {"network.members": [], "agent.uptime_s": 2},
        "starting: This device is looking for the rest of its swarm.",
        "",
    ),
    "busy": (
        {"node.members": [KITCHEN | {"busy": True}, ATTIC, GARAGE]},
        "ready: tiny can answer on a swarm of 3 devices. Other programs keep kitchen busy.",
        "",
    ),
    "computes NaN": (
        {"node.members": [KITCHEN | {"computes_nan": True}, ATTIC, GARAGE]},
        "degraded: tiny is broken",
        "",
    ),
    "miscomputed once": (found("wrong"), "degraded: Wrong results were computed on attic.", ""),
    "hangs": (found("hung"), "degraded: The engine of attic makes no progress.", ""),
    "crashed": (found("crashed"), "degraded: The engine of attic has failed", ""),
    "dies under different requests": (
        {"node.members": [KITCHEN | {"keeps_dying": True}, ATTIC, GARAGE]},
        "degraded: The engine of kitchen keeps dying.",
        "",
    ),
    "keeps hanging": (
        {"node.members": [KITCHEN | relapsed("hung"), ATTIC, GARAGE]},
        "degraded: The engine of kitchen keeps hanging.",
        "",
    ),
    "full card": (FULL, "degraded: The card or disk of garage is full.", ""),
    "no room for the fallback": (
        {"fallbacks": [HOUSE | {"answering": "big", "not_stored": {"tiny": 2_400_000_000}}]},
        "degraded: This device has no disk space for tiny, the fallback of me/house.",
        "",
    ),
    "large disk reserve": (FULL | {"storage.reserve_bytes": 10**11}, "degraded: The card", ""),
    "store outside the sandbox": (
        READ_ONLY | {"sensors.disk.blocked": True},
        "degraded: The card or disk of garage is read-only.",
        "sudo coeld service install",
    ),
    "weights are fetched again": (BAD_BLOB, "degraded: Some weights", "coeld doctor --fix"),
    "the only copy is damaged": (
        BAD_BLOB | ONLY_COPY,
        "degraded: Some weights",
        "coeld model add SOURCE --name tiny --store '/my models'",
    ),
    "a fetch has failed": (BAD_FETCH, "degraded: Some weights", "coeld doctor --fix"),
    "a fetch finds no other copy": (
        BAD_FETCH | ONLY_COPY,
        "degraded: Some weights",
        "coeld model add SOURCE --name tiny --store '/my models'",
    ),
    "too little free memory": (
        ALONE | SHORT | {"network.members": [], "bus.links": [], "agent.budget_is_measured": True},
        "unavailable: This device has too little memory",
        "coeld invite",
    ),
    "an older member cannot read another model": (
        {"node.members": [KITCHEN | {"unreadable_models": {"big": 2}}, ATTIC, GARAGE]},
        "ready: tiny can answer on a swarm of 3 devices. The older release of coeld on kitchen "
        "cannot read version 2 of big, and takes no share of it until it is upgraded.",
        "",
    ),
    "an older member is needed": (
        SHORT | {"node.members": [KITCHEN | {"unreadable_models": {"tiny": 1}}, ATTIC, GARAGE]},
        "unavailable: The older release of coeld on kitchen cannot read tiny, and takes no share",
        "",
    ),
    "new version": ({"bus.newer": [ATTIC]}, "degraded: The version of coeld on attic is newer", ""),
    "invalid record": (
        {"bus.ignored": {ATTIC["node"]: "its name is too long"}},
        "degraded: This device ignores attic.",
        "",
    ),
    "cable pulled, with a VPN": (
        {"network.paths": [path_to(ATTIC, kind="tunnel", lost_cable=True)]},
        "degraded: The link to attic fell back from a cable to a virtual network",
        "coeld doctor --accept-links",
    ),
    "new and empty": (NEW, "unavailable: No model is installed.", ADD),
    "token refused": (NEW | {"network.token_trouble": "revoked"}, "unavailable: This device", ""),
    "install failed": (
        EMPTY | {"installs": [INSTALL | {"device": None}]},
        "unavailable: Installing big has failed.",
        "",
    ),
    "damaged weights": (
        UNCOVERED | {"engine.load_trouble": "blob 7 is damaged"},
        "unavailable: Some weights cannot be loaded",
        "coeld doctor --fix",
    ),
    "damaged model": (
        UNPLUGGED | {"engine.failed": True, "engine.trouble": "no tokenizer"},
        "unavailable: tiny cannot be opened.",
        "",
    ),
    "unreadable store": (EMPTY | {"agent.store_trouble": "denied"}, "unavailable: The model", ""),
}


def attic(**fields: Any) -> dict[str, Any]:
    return {"node.members": [KITCHEN, ATTIC | fields, GARAGE]}


NO_SHARE = {"node.routes.primary": {}}
DEVICE_STATES = {
    "active": {},
    "answers alone": attic(serving=240) | {"node.routes.answering_alone": [ATTIC["node"]]},
    "standby": NO_SHARE,
    "idle": NO_SHARE | attic(serving=0),
    "starting": attic(engine=False),
    "loading": attic(serving=1),
    "lacks memory": attic(serving=1) | SHORT,
    "paused": attic(sparing=True),
    "failing": attic(**relapsed("died")),
    "silent": attic(status="suspect"),
    "away": attic(status="dead"),
    "incompatible": {"bus.older": [ATTIC]},
}
"""Holds the changes that put attic into each state."""
