"""The edge of the control plane: what is accepted, and that nothing else gets in."""

from random import Random
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from coeld.errors import FrameError
from coeld.ids import ModelHash, NodeId
from coeld.sizing.facts import CoreShare
from coeld.sizing.lot_sets import MODEL_LOTS_MAX
from coeld.swarm.perception.gossip import parcels
from coeld.wire.foreign import foreign_sender
from coeld.wire.messages import MESSAGE_BYTES_MAX, Beat, Delta, Message, SyncRequest, decode, encode
from coeld.wire.records import (
    LAYOUT_BYTES_MAX,
    LINKS_MAX,
    MB_PER_S_MAX,
    RTT_US_MAX,
    VERSION,
    DeviceRecord,
    MeasuredLink,
    MemberEntry,
    ModelRecord,
    Release,
    Status,
    read_record,
)
from coeld.wire.rollout import RolloutPhase, RolloutProgress, Versions
from coeld.wire.workload import PeriodTotals, Rates, WorkloadSummary

A, B = NodeId("a" * 16), NodeId("b" * 16)
MODEL = ModelRecord(
    hash=ModelHash("5e" * 32),
    versions=Versions(
        "smollm2", 3, RolloutPhase.DRAINING, Release(4, ModelHash("7a" * 32)), RolloutProgress.READY
    ),
    bids=(b"a layout",),
    serving=b"\x06\0\0\0\x01",
    requantized=b"\x02",
    claimed=4,
    failing=True,
    generation=12,
    prepared="0123456789abcdef",
    request_rates=Rates(64, 2048, 4096),
    period=PeriodTotals(3, 900, 450, 21_000, 14_000),
    workload=WorkloadSummary(292, 130, 2),
)
RECORD = DeviceRecord(
    origin=A,
    incarnation=3,
    seq=7,
    name="pi ünter",
    host="fe80::1%eth0",
    mqtt_port=1883,
    memory_budget_bytes=10**9,
    cpu_load_percent=40,
    kernel_mb_per_s=3325,
    row_mb_per_s=25251,
    cut_us=900,
    sparing=True,
    requantize_off=True,
    cores=CoreShare(0xC0DE, 50),
    links=(MeasuredLink(A, 450, 900, 110), MeasuredLink(B, 6000, 6000, 7)),
    probed=True,
    data_host="192.168.1.7",
    data_port=9000,
    blob_port=9001,
    models=(MODEL,),
)
DELTA = Delta("home", A, 3, (RECORD, DeviceRecord(B, 1, 1)))
ENTRIES = (MemberEntry(A, 3, 7, 99, Status.SUSPECT, B), MemberEntry(B, 1, 0, 0, Status.LEFT))
BEAT = Beat("home", A, 3, 7, 1234, "0123456789abcdef", ENTRIES)
ASK = SyncRequest("home", A, 3, (0, 2**32 - 1), (A, B))
KINDS: list[Message] = [DELTA, BEAT, ASK]


@pytest.mark.parametrize(
    "message",
    [*KINDS, replace(BEAT, news=()), SyncRequest("home", A, 3)],
)
def test_what_is_encoded_is_what_is_decoded(message: Message) -> None:
    assert decode(encode(message)) == message


def test_a_beat_at_rest_is_smaller_than_a_single_packet_by_far() -> None:
    assert len(encode(replace(BEAT, swarm="coeld", heartbeat=10**6, news=()))) <= 64


def test_a_record_with_everything_in_it_takes_half_a_kilobyte() -> None:
    assert len(RECORD.data) < 500
    assert len(DeviceRecord(A, 1, 1).data) < 100


def largest(number: int) -> DeviceRecord:
    nodes, lots = [NodeId(f"{i:016x}") for i in range(LINKS_MAX)], b"\xff" * (MODEL_LOTS_MAX // 8)
    links = tuple(MeasuredLink(node, RTT_US_MAX, RTT_US_MAX, MB_PER_S_MAX) for node in nodes)
    slot = replace(MODEL, bids=(bytes(LAYOUT_BYTES_MAX),) * 3, serving=lots, requantized=lots)
    return replace(RECORD, origin=nodes[number], links=links, models=(slot,) * 4)


def test_the_largest_records_travel_one_by_one() -> None:
    groups = parcels(map(largest, range(3)))
    assert [len(group) for group in groups] == [1, 1, 1]
    for group in groups:
        assert decode(encode(Delta("home", A, 1, group))) == Delta("home", A, 1, group)


def test_a_record_that_is_longer_than_a_message_is_not_passed_on() -> None:
    """Nobody writes one."""
    endless = replace(RECORD, models=(replace(MODEL, serving=bytes(MESSAGE_BYTES_MAX)),))
    assert parcels([RECORD, endless, DeviceRecord(B, 1, 1)]) == [(RECORD, DeviceRecord(B, 1, 1))]


HEAD = "kind", "swarm", "sender", "incarnation"


def change(path: str, to: object, message: Message = DELTA) -> bytes:
    """A message, the delta, with one value replaced: `path` names fields and numbers."""
    place = value = msgspec.msgpack.decode(encode(message)[1:])
    *steps, last = [int(step) if step.isdigit() else step for step in path.split()]
    for step in steps:
        place = place[at(step, message)]
    place[at(last, message)] = to
    return bytes((VERSION,)) + msgspec.msgpack.encode(value)


def at(step: int | str, message: Message) -> int:
    if isinstance(step, int):
        return step
    own = type(message).__struct_fields__[3:]
    structs = (*HEAD, *own), DeviceRecord.__struct_fields__, ModelRecord.__struct_fields__
    return next(fields.index(step) for fields in structs if step in fields)


SLOT = "records 0 models 0"
LINK = "records 0 links"

BAD = {
    "nothing": b"",
    "only a version": bytes((VERSION,)),
    "cut short": encode(DELTA)[:-1],
    "too long": encode(DELTA) + b"\0",
    "JSON": b'{"v":3,"kind":3}',
    "a newer version": bytes((VERSION + 1,)) + encode(DELTA)[1:],
    "a number": bytes((VERSION, 7)),
    "a map": bytes((VERSION, 0x80)),
    "deep": bytes((VERSION,)) + b"\x91" * 100_000,
    "deep where a record is": change("records 0", msgspec.Raw(b"\x91" * 100_000 + b"\0")),
    "too large": bytes(MESSAGE_BYTES_MAX + 1),
    "unknown kind": change("kind", 77),
    "kind of the wrong type": change("kind", [1]),
    "swarm with escape codes": change("swarm", "\x1b[31m"),
    "sender upper case": change("sender", "A" * 16),
    "sender with newline": change("sender", "a" * 16 + "\n"),
    "incarnation negative": change("incarnation", -1),
    "incarnation true": change("incarnation", True),
    "incarnation a fraction": change("incarnation", 1.5),
    "incarnation huge": change("incarnation", 2**60),
    "name too long": change("records 0 name", "x" * 65),
    "name with escape codes": change("records 0 name", "\x1b[31m"),
    "name that is no text": change("records 0 name", msgspec.Raw(b"\xa3\xed\xa0\x80")),
    "host with a space": change("records 0 host", "a b"),
    "port too large": change("records 0 mqtt_port", 65536),
    "model not a hash": change(f"{SLOT} hash", "smollm2"),
    "load above 100": change("records 0 cpu_load_percent", 101),
    "cores above all": change("records 0 cores 1", 101),
    "link of three": change(LINK, [[B, 1, 1]]),
    "link to nobody": change(LINK, [["pi", 1, 1, 1]]),
    "link without a round trip": change(LINK, [[B, 0, 1, 1]]),
    "link with a percentile below the median": change(LINK, [[B, 9, 8, 1]]),
    "link of more than a minute": change(LINK, [[B, 1, 60_000_001, 1]]),
    "link without bandwidth": change(LINK, [[B, 1, 1, 0]]),
    "links descending": change(LINK, [[B, 1, 1, 1], [A, 1, 1, 1]]),
    "links twice": change(LINK, [[B, 1, 1, 1], [B, 1, 1, 1]]),
    "too many links": change(LINK, [[f"{i:016x}", 1, 1, 1] for i in range(65)]),
    "records not a list": change("records", {}),
    "record not a list": change("records 0", 5),
    "record cut short": change("records 0", [A, 1]),
    "too many records": change("records", [[A, 1, 1]] * 65),
    "more lots than allowed": change(f"{SLOT} serving", bytes(MODEL_LOTS_MAX // 8 + 1)),
    "lots as rows": change(f"{SLOT} serving", [[0, 0, 2]]),
    "too many bids": change(f"{SLOT} bids", [b""] * 4),
    "bid too large": change(f"{SLOT} bids", [bytes(LAYOUT_BYTES_MAX + 1)]),
    "versions too short": change(f"{SLOT} versions 3", [4]),
    "model name with a slash": change(f"{SLOT} versions 0", "../smollm2"),
    "version negative": change(f"{SLOT} versions 1", -1),
    "version huge": change(f"{SLOT} versions 1", 2**31),
    "unknown phase": change(f"{SLOT} versions 2", 3),
    "next version not a hash": change(f"{SLOT} versions 3 1", "newest"),
    "unknown progress": change(f"{SLOT} versions 4", 3),
    "forbidden more than once": change("records 0 requantize_off", 2),
    "answers without tokens": change(f"{SLOT} workload", [100, 0, 1]),
    "too many users": change(f"{SLOT} workload", [100, 100, 65]),
    "a negative total": change(f"{SLOT} period", [1, 1, 1, 1, -1]),
    "a negative rate": change(f"{SLOT} request_rates", [1, 2, -3]),
    "a rate beyond all": change(f"{SLOT} request_rates", [1, 2, 2**60]),
    "view not hexadecimal": change("view", "x" * 16, BEAT),
    "heartbeat negative": change("heartbeat", -1, BEAT),
    "entry too long": change("news 0", [A, 1, 1, 1, 1, B, 1], BEAT),
    "status unknown": change("news 0", [A, 1, 1, 1, 4], BEAT),
    "accuser of somebody alive": change("news 0", [A, 1, 1, 1, 0, B], BEAT),
    "accuser not a node": change("news 0 5", "me", BEAT),
    "too much news": change("news", [[f"{i:016x}", 1, 1, 1, 0] for i in range(1025)], BEAT),
    "a device twice": change("news", [[A, 1, 1, 1, 0]] * 2, BEAT),
    "sums of three parts": change("sums", [0] * 3, ASK),
    "sums too long": change("sums", [2**32], ASK),
    "sums of too many parts": change("sums", [0] * 512, ASK),
    "wanted twice": change("wanted", [A, A], ASK),
    "too much wanted": change("wanted", [f"{i:016x}" for i in range(257)], ASK),
}


@pytest.mark.parametrize("data", BAD.values(), ids=BAD.keys())
def test_malformed_messages_are_refused_with_a_frame_error(data: bytes) -> None:
    with pytest.raises(FrameError):
        decode(data)


def test_fields_of_a_newer_version_are_ignored_and_passed_on() -> None:
    fresh: list[Any] = msgspec.msgpack.decode(RECORD.data)
    data = change("records 0", [*fresh, {"vram": 1}])
    read = decode(data)
    assert read == DELTA
    assert encode(read) == data


def test_new_fields_of_a_model_are_ignored_and_passed_on() -> None:
    data = change(SLOT, [*msgspec.msgpack.decode(msgspec.msgpack.encode(MODEL)), {"vram": 1}])
    assert decode(data) == DELTA
    assert encode(decode(data)) == data


@pytest.mark.parametrize("message", KINDS, ids=lambda message: type(message).__name__)
def test_messages_of_a_newer_version_may_have_more_fields(message: Message) -> None:
    fields: list[Any] = msgspec.msgpack.decode(encode(message)[1:])
    newer = msgspec.msgpack.encode([*fields, {"new": [1]}, "newer"])
    assert decode(bytes((VERSION,)) + newer) == message


def test_what_an_older_version_does_not_tell_is_as_if_nobody_had_said_it() -> None:
    reported: list[Any] = msgspec.msgpack.decode(RECORD.data)
    names = [field.name for field in msgspec.structs.fields(DeviceRecord)]
    for count in range(3, len(reported)):
        known = {name: getattr(RECORD, name) for name in names[:count]}
        assert read_record(msgspec.msgpack.encode(reported[:count])) == DeviceRecord(**known)


def test_devices_that_speak_json_see_that_these_messages_are_no_text() -> None:
    """They count that, and say so once a minute."""
    for message in KINDS:
        with pytest.raises(UnicodeDecodeError):
            encode(message).decode()


def test_ten_thousand_damaged_messages_raise_frame_errors_and_nothing_else() -> None:
    rng = Random(1)
    originals = [encode(message) for message in KINDS]
    for _ in range(10_000):
        data = bytearray(rng.choice(originals))
        for _ in range(rng.randrange(1, 4)):
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        try:
            message = decode(bytes(data))
        except FrameError:
            continue
        assert decode(encode(message)) == message


@pytest.mark.parametrize("version", [4, 5, 6, VERSION + 1])
def test_a_message_of_another_version_yields_only_its_senders_name(version: int) -> None:
    claims, serving = [[0, 0, 8, 0, [4, 9]]], [[0, 0, 8]]
    record = [
        A,
        3,
        7,
        "pi ünter",
        "pi.local",
        1883,
        10**9,
        5,
        4000,
        "5e" * 32,
        "pi",
        9,
        claims,
        serving,
    ]
    start = bytes((version,))
    delta = start + msgspec.msgpack.encode([2, "home", A, 3, [record]])
    unknown_kind = start + msgspec.msgpack.encode([99, "home", A, 3])
    assert foreign_sender(encode(DELTA), A) is None
    assert foreign_sender(delta, A) == (version, "pi ünter", "")
    for nameless in (start + encode(BEAT)[1:], start + encode(ASK)[1:], unknown_kind):
        assert foreign_sender(nameless, A) == (version, "", "")
    for data, sender in ((start + b"noise", A), (delta, B)):
        with pytest.raises(FrameError, match="malformed"):
            foreign_sender(data, sender)
    with pytest.raises(FrameError, match="update the older device"):
        decode(delta)
