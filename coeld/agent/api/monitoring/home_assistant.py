"""Builds the MQTT discovery messages by which Home Assistant finds and shows this device. Pure.

Home Assistant reads `homeassistant/COMPONENT/OBJECT/config` on its broker, which says where the
values are. They expire if a device falls silent, because its last will belongs to the swarm.
"""

import json
import re
from typing import Any, Final

from coeld.diagnosis.devices import celsius, monitoring_label
from coeld.wire.status import DaemonStatus, EngineStatus
from coeld.wire.status_node import MemberStatus

PUBLISH_S: Final = 10.0
"""The messages are published this often."""
TEXT_CHARS_MAX: Final = 255
"""Home Assistant refuses longer states."""
GONE_MAX: Final = 256
"""The names of this many former devices are remembered."""
SENSORS: Final[dict[str, dict[str, str]]] = {
    "state": {"name": "State", "icon": "mdi:chip"},
    "summary": {"name": "Summary", "icon": "mdi:text"},
    "tokens_per_s": {"name": "Speed", "unit_of_measurement": "tokens/s", "icon": "mdi:speedometer"},
    "answers": {"name": "Answers under way", "icon": "mdi:chat-processing"},
    "load": {"name": "Load", "unit_of_measurement": "%", "icon": "mdi:cpu-64-bit"},
    "celsius": {"name": "Temperature", "unit_of_measurement": "°C", "device_class": "temperature"},
    "devices": {"name": "Devices in the swarm", "icon": "mdi:lan"},
}
"""Each sensor's key is its name in the published values."""


class HomeAssistant:
    """Builds what to publish. Everything is repeated each time, because brokers may forget; Home
    Assistant ignores what it knows."""

    def __init__(self) -> None:
        self._engine: int | None = None
        self._tokens = 0
        self._names: dict[str, str] = {}
        """Remembers the devices' names by id, the most recent last, since the swarm soon forgets a
        dead one."""
        self._removed: set[str] = set()

    def messages(self, status: DaemonStatus) -> dict[str, str]:
        """Return the payloads by topic, for the current /status."""
        node = status.node
        self._remember(node.members, node.me)
        if node.me in self._removed:
            return {}
        me = node.this_device
        topic, ident = f"coeld/home/{node.me}", f"coeld_{node.me}"
        device = {
            "identifiers": [ident],
            "name": monitoring_label(me, node.members),
            "manufacturer": "coeld",
            "sw_version": status.versions.coeld,
        }
        values = self._values(status, me)
        known = [name for name in SENSORS if values[name] is not None]
        sensors = {
            _config_topic(node.me, name): _sensor(name, ident, topic) | {"device": device}
            for name in known
        }
        return {where: json.dumps(what) for where, what in (sensors | {topic: values}).items()}

    def removal(self, device: str) -> dict[str, str]:
        """Return the empty configs, by topic, that delete the sensors of a device, given by name or
        id."""
        named = {node for node, name in self._names.items() if name == device}
        self._removed = {device} if re.fullmatch("[0-9a-f]{16}", device) else named
        return {_config_topic(node, name): "" for node in self._removed for name in SENSORS}

    def _remember(self, members: list[MemberStatus], me: str) -> None:
        seen = {member.node: member.name for member in members if member.node != me}
        gone = [entry for entry in self._names.items() if entry[0] not in seen]
        self._names = dict(gone[-GONE_MAX:]) | seen

    def _values(self, status: DaemonStatus, me: MemberStatus) -> dict[str, Any]:
        node, engine = status.node, status.engine
        return {
            "state": status.verdict.state,
            "summary": status.verdict.summary[:TEXT_CHARS_MAX],
            "tokens_per_s": self._speed(engine),
            "answers": engine.running_requests,
            "load": me.cpu_load_percent,
            "celsius": celsius(me, status) or None,
            "devices": sum(member.status == "alive" for member in node.members),
        }

    def _speed(self, engine: EngineStatus) -> float:
        """Return the tokens per second since the last call. A new engine starts at 0."""
        tokens = engine.generated_tokens
        fresh = tokens - self._tokens if self._engine == engine.pid else 0
        self._engine, self._tokens = engine.pid, tokens
        return round(fresh / PUBLISH_S, 1)


def _config_topic(node: str, sensor: str) -> str:
    return f"homeassistant/sensor/coeld_{node}_{sensor}/config"


def _sensor(name: str, device: str, topic: str) -> dict[str, Any]:
    numeric = {} if name in ("state", "summary") else {"state_class": "measurement"}
    return {
        "unique_id": f"{device}_{name}",
        "state_topic": topic,
        "value_template": f"{{{{ value_json.{name} if value else None }}}}",
        "expire_after": round(3 * PUBLISH_S),
        **numeric,
        **SENSORS[name],
    }
