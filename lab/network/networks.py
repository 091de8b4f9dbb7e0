"""Ethernet networks of a lab, and the adapters that devices have on them.

A network is one broadcast domain. The devices' kernels do ARP, neighbour discovery and routing, so
two adapters in one subnet behave as on real machines. Needs `ip` (iproute2).
"""

from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from lab.network import sysfs
from lab.network.lab import Lab, send_command
from lab.network.links import PORTS, PROFILES, Profile


@dataclass(frozen=True, slots=True)
class Medium:
    """What an adapter looks like to its device, and how its links behave."""

    kind: sysfs.Kind
    profile: Profile


CABLE: Final = Medium("cable", PROFILES["lan"])
WIFI: Final = Medium("wifi", PROFILES["wifi"])
VPN: Final = Medium("tunnel", PROFILES["far"])


class Traffic(NamedTuple):
    """What has passed an adapter, as its device's kernel counts it."""

    received_bytes: int
    sent_bytes: int

    def since(self, before: "Traffic") -> "Traffic":
        return Traffic(*(now - then for now, then in zip(self, before, strict=True)))


@dataclass(eq=False)
class Adapter:
    """One interface of a device, on one port of a network."""

    network: "Network"
    port: str
    device: str
    name: str
    medium: Medium
    connected: bool = True

    @property
    def mac(self) -> str:
        return f"02:77:00:00:{self.network.number:02x}:{int(self.port):02x}"

    def pull(self, silently: bool = False) -> None:
        """Nothing passes any more; addresses and routes stay. The adapter loses its carrier, or
        `silently` keeps it, as when a switch further away loses power."""
        self._connect(False, carrier=silently)

    def plug(self) -> None:
        """Undoes `pull`."""
        self._connect(True, carrier=True)

    def _connect(self, connected: bool, carrier: bool) -> None:
        self.connected = connected
        ports = [adapter.port for adapter in self.network.adapters if adapter.connected]
        self.network.send_command("partition", sets=[ports])
        self.network.send_command("carrier", port=self.port, present=carrier)

    def set_addresses(self, *addresses: str, gateway: str = "", metric: int = 0) -> None:
        """Replaces its addresses ("10.0.0.1/24") and routes, as a new DHCP lease does. The IPv6
        link-local address stays. Of two routes to one place, the lower `metric` is preferred."""
        commands = [f"address flush dev {self.name} scope global"]
        for address in addresses:
            at_once = "nodad" if ":" in address else ""
            commands.append(f"address add {address} dev {self.name} metric {metric} {at_once}")
        if gateway:
            commands.append(f"route append default via {gateway} dev {self.name} metric {metric}")
        self.network.lab.ip(self.device, *commands)

    def traffic(self) -> Traffic:
        """The bytes since it was attached."""
        with self.network.lab.inside(self.device):
            table = Path("/proc/thread-self/net/dev").read_text()
        rows = dict(line.strip().split(":") for line in table.splitlines()[2:])
        counts = rows[self.name].split()
        return Traffic(int(counts[0]), int(counts[8]))


class Network:
    """A switch or an access point in a lab without a profile. It ends with the lab."""

    def __init__(self, lab: Lab, medium: Medium) -> None:
        self.lab, self.medium = lab, medium
        self.adapters: list[Adapter] = []
        made = send_command(lab.name, {"do": "network", "profile": asdict(medium.profile)})
        self.number: int = made["network"]

    def attach(
        self,
        device: str,
        name: str,
        *addresses: str,
        gateway: str = "",
        metric: int = 0,
        medium: Medium | None = None,
        multicast: bool = True,
        link_local: bool = True,
    ) -> Adapter:
        """Gives a device a new adapter, at any time. `medium` may be slower than the network's:
        Wi-Fi whose access point is bridged to the cables. `link_local`: it also gets an fe80::
        address, which is usable after the kernel's duplicate address detection."""
        class_net = self.lab.class_net(device)
        if (class_net / name).is_symlink() or (class_net / name).exists():
            raise ValueError(f"{device} has an adapter {name} already")
        if len(self.adapters) == len(PORTS):
            raise ValueError(f"a network has {len(PORTS)} ports")
        adapter = Adapter(self, PORTS[len(self.adapters)], device, name, medium or self.medium)
        sysfs.add(class_net, name, adapter.medium.kind, adapter.medium.profile.port_bps)
        self.send_command("attach", port=adapter.port, device=device, adapter=name)
        for other in self.adapters:
            self._join(adapter, other)
        self.adapters.append(adapter)
        with self.lab.inside(device):  # loose, as systemd sets it; else the host's would apply
            Path(f"/proc/sys/net/ipv4/conf/{name}/rp_filter").write_text("2")
        self.lab.ip(
            device,
            f"link set {name} address {adapter.mac}",
            f"link set {name} addrgenmode {'eui64' if link_local else 'none'}",
            f"link set {name} multicast {'on' if multicast else 'off'} up",
        )
        adapter.plug()
        adapter.set_addresses(*addresses, gateway=gateway, metric=metric)
        return adapter

    def _join(self, a: Adapter, b: Adapter) -> None:
        """The link between two adapters is that of the slower medium."""
        slower = min(a.medium.profile, b.medium.profile, key=lambda profile: profile.port_bps)
        if slower != self.medium.profile:
            link = asdict(replace(slower.link, rate_bps=slower.link.rate_bps or slower.port_bps))
            self.link(a, b, **link)
            self.link(b, a, **link)

    def link(self, a: Adapter, b: Adapter, **values: float) -> None:
        """Changes fields of the Link from a to b, such as delay_s or loss."""
        self.send_command("link", **{"from": a.port, "to": b.port}, **values)

    def send_command(self, verb: str, **values: Any) -> dict[str, Any]:
        """Sends the switch one command about this network."""
        return send_command(self.lab.name, {"do": verb, "network": self.number, **values})
