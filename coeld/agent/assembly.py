"""Turns a device's configuration into the options of its node and engine, and its mDNS name."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import structs

from coeld import __version__
from coeld.agent.joining.endpoint import Endpoint
from coeld.host.cgroups import core_share, usable_cores
from coeld.host.places import Places
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import is_loopback
from coeld.swarm.events import Event
from coeld.swarm.node import Node, NodeConfig
from coeld.wire.ipc.options import EngineOptions

if TYPE_CHECKING:  # zeroconf takes memory
    from coeld.agent.bus.shared_name import SharedName


def node_config(reach: Endpoint, name: str, mqtt_port: int) -> NodeConfig:
    config, swarm = reach.config, reach.config.swarm
    return NodeConfig(
        swarm=swarm.name,
        name=name,
        coeld_version=__version__,
        host=config.network.host,
        mqtt_port=mqtt_port or None,
        blob_port=reach.blob_port,
        heartbeat_ms=swarm.heartbeat_ms,
        silence_ms=swarm.silence_ms,
        suspicion_ms=swarm.suspicion_ms,
        spans=swarm.spans,
        narrow=config.memory.narrow,
        cores=core_share(config.engine.threads or usable_cores()),
    )


def shared_name(
    config: Config, where: Places, node: Node, deliver: Callable[[Event], None]
) -> "SharedName | None":
    """Return None unless the owner has opened the API's port to other machines."""
    api = config.api
    if not api.mdns_name or config.swarm.discovery != "mdns" or all(map(is_loopback, api.listen)):
        return None
    from coeld.agent.bus.shared_name import SharedName

    return SharedName(api, where.state_dir, node.perception, deliver)


def engine_options(reach: Endpoint, me: NodeId, where: Places) -> EngineOptions:
    config, (host, port) = reach.config, reach.engine
    return EngineOptions(
        store_dir=str(where.store_dir),
        node=me,
        swarm=config.swarm.name,
        host=host,
        port=port,
        credentials=str(reach.credentials.path) if reach.credentials else "",
        calibration=str(where.state_dir / "calibration.json"),
        budget_mb=config.memory.budget_mb,
        **structs.asdict(config.engine),
    )
