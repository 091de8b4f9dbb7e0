"""Creates, orders and batches records, and reads from them who has which version. Pure."""

from collections.abc import Iterable

from coeld.ids import NodeId
from coeld.sizing.facts import NodeConfig
from coeld.wire.demand import STORE_FORMAT_MAX
from coeld.wire.messages import MESSAGE_BYTES_MAX, RECORDS_MAX
from coeld.wire.records import LEVEL, NO_MODEL, DeviceRecord, Release
from coeld.wire.rollout import RolloutProgress

DELTA_BYTES_MAX = MESSAGE_BYTES_MAX - 1024  # the rest is for the envelope


def first_record(node: NodeId, incarnation: int, config: NodeConfig) -> DeviceRecord:
    """Return this device's record at its start, with one empty slot."""
    return DeviceRecord(
        node,
        incarnation,
        1,
        config.name,
        host=config.host,
        mqtt_port=config.mqtt_port or 0,
        blob_port=config.blob_port,
        requantize_off=not config.requantize,
        cores=config.cores,
        cpu_mask=config.cpu_mask,
        requests_max=config.requests_max,
        requests_per_stage=config.requests_per_stage,
        level=LEVEL,
        spans_off=not config.spans,
        models=(NO_MODEL,),
        coeld_version=config.coeld_version,
        store_format_max=STORE_FORMAT_MAX,
    )


def newer(fresh: DeviceRecord, held: DeviceRecord | None) -> bool:
    """Return whether `fresh` replaces `held`.

    Equal versions with different content come only from two devices with one identity. The larger
    content wins, so that even then all devices keep the same record.
    """
    if held is None:
        return True
    ours, theirs = (held.incarnation, held.seq), (fresh.incarnation, fresh.seq)
    return theirs > ours or (theirs == ours and fresh != held and fresh.data > held.data)


def parcels(records: Iterable[DeviceRecord]) -> list[tuple[DeviceRecord, ...]]:
    """Group records so that each group fits into one message. A record that does not fit alone,
    which no honest device writes, is dropped."""
    groups: list[list[DeviceRecord]] = []
    room = 0
    for record in records:
        size = len(record.data)
        if size > DELTA_BYTES_MAX:
            continue
        if not groups or size > room or len(groups[-1]) >= RECORDS_MAX:
            groups.append([])
            room = DELTA_BYTES_MAX
        groups[-1].append(record)
        room -= size
    return [tuple(group) for group in groups]


def releases(records: Iterable[DeviceRecord], name: str) -> list[tuple[Release, NodeId]]:
    """Return the versions of a model that devices have open or ready, and can hand out."""
    found = []
    for device in records:
        for model in device.models:
            versions = model.versions
            if not device.blob_port or versions.name != name:
                continue
            if model.hash:
                found.append((Release(versions.version, model.hash), device.origin))
            if versions.next and versions.progress is RolloutProgress.READY:
                found.append((versions.next, device.origin))
    return found
