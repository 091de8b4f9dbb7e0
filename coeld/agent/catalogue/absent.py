"""Names the members that are offline, for the errors of requests that need them."""

from coeld.diagnosis.problems import listed
from coeld.swarm.perception.devices_view import DevicesView
from coeld.wire.shared_table import SharedTable


def absent_members(devices: DevicesView, table: SharedTable) -> str:
    """Return their names as a list, or "". A swarm without a key has no rows of members, and knows
    only the devices that gossip remembers."""
    names = {row.id: row.name or row.id for row in table.members if not row.left}
    if not table.members:
        names = {each.node: devices.name_of(each.node) for each in devices.gone}
    present = {record.origin for record in devices.present}
    return listed(sorted(name for node, name in names.items() if node not in present))
