"""Damaged frames at the parsers of the data path: a typed error, or what the frame promises.

Valid frames of every kind are mutated as a broken or hostile peer would: bits and bytes, fields of
the header set to numbers at their limits, payloads cut, lengthened or swapped with those of other
frames, values that are no numbers. What is then read must be refused with a FrameError, or have the
shapes its header says and no NaN or Inf. Half of the mutations repair the header's size afterwards,
or nothing behind it would ever be reached. The same is done to the payloads of every codec.

Everything comes from the seed; a failure prints the bytes.
"""

import struct
from collections import Counter
from collections.abc import Callable
from random import Random

import msgspec
import numpy as np
import pytest

from coeld.compression.rows import Codec, Coded, decode, encode
from coeld.datapath import frames
from coeld.datapath.frames import HEADER, Kind, SpanCall, Step
from coeld.errors import FrameError
from coeld.peers import groups
from coeld.shares import GROUP_MAX

NUMBERS = (0, 1, 2, 3, 4, 7, 127, 128, 255, 256, 511, 512, 513, 1023, 1024, 4095, 4096, 4097)
LARGE = (0x7FFF, 0x8000, 0xFFFF, 1 << 16, 1 << 20, (1 << 26) + 1, 1 << 31, (1 << 32) - 1)
FLOATS = [struct.pack("<f", value) for value in (np.nan, np.inf, -np.inf, -1.0, 3e38, 1e-45)]
FIELDS = [
    (0, 4),
    (4, 1),
    (5, 1),
    (6, 1),
    (7, 1),
    (8, 4),
    (12, 2),
    (14, 2),
    (16, 4),
    (20, 4),
    (24, 4),
    (28, 4),
]
"""Offset and width of what a header holds (coeld/datapath/frames.py)."""
SIZE_AT = 24
TEXTS = [
    b"[" * 4000,
    b'{"a":' * 800,
    b"1" * 4096,
    b'{"message":NaN}',
    b'{"message":1e999}',
    b'"\\ud800"',
    b"\xff" * 50,
    b"",
]
"""What readers of JSON stumble over."""


class Broken(Exception):
    """The parser let something through, or failed in a way that is not its own."""


def valid_frames(rng: Random) -> list[bytes]:
    """Some of every kind."""
    numbers = np.random.default_rng(rng.randrange(1 << 30))
    found = []
    for _ in range(40):
        rows, hidden, count = rng.randint(1, 4), rng.choice((1, 3, 8, 24)), rng.randint(1, 9)
        x = numbers.standard_normal((rows, hidden), np.float32)
        ids = rng.sample(range(64), count)
        call, layer = rng.randrange(1 << 32), rng.randrange(32)
        text = {"message": "x" * rng.randrange(30), "swarm": "home"}
        step = Step(call, layer, rows % 2, 0.5, rng.random())
        packed = (
            frames.pack_result(call, layer, x, rng.randrange(1 << 32)),
            frames.pack_result(call, layer, x, 0, coded(rng, x)),
            frames.pack_span(call, SpanCall(call, layer, layer, layer + count, rows), x),
            frames.pack_span(call, SpanCall(call, 1, layer, layer + 1, 1), x, coded(rng, x), 0.1),
            frames.pack_free(call),
            frames.pack_group(bytes(rows), Kind.BALLAST),
            frames.pack_step(step, ids, x),
            frames.pack_step(step, (), x),
            *(frames.pack_group(msgspec.json.encode(order)) for order in orders(rng)),
            frames.pack_text(Kind.HELLO, call, text),
            frames.pack_text(Kind.ERROR, call, text),
        )
        found += [b"".join(pieces) for pieces in packed]
    found += [b"".join(frames.pack_group(payload)) for payload in TEXTS]
    return found + [text_frame(payload) for payload in TEXTS]


def orders(rng: Random) -> list[groups.Order]:
    number, held = rng.getrandbits(62), groups.as_bytes(rng.getrandbits(24))
    seats = tuple(groups.Seat(name * 16, 1, ("127.0.0.1", 1), held) for name in "ab")
    return [
        groups.Enquiry(""),
        groups.Plan(number, 1, seats),
        groups.Meet(number, 0),
        groups.Attach(0, number, 0, 3, 0, 9),
        groups.Detach(number, "rest"),
    ]


def coded(rng: Random, x: np.ndarray) -> Coded:
    codec = rng.choice(list(Codec))
    return codec, encode(codec, x, 0.1)


def text_frame(payload: bytes) -> bytes:
    """A frame around a text that pack_text would never make."""
    empty = bytearray(b"".join(frames.pack_text(Kind.HELLO, 1, {}))[: HEADER.size])
    empty[SIZE_AT : SIZE_AT + 4] = len(payload).to_bytes(4, "little")
    return bytes(empty) + payload


def mutated(rng: Random, corpus: list[bytes]) -> bytes:
    data = bytearray(rng.choice(corpus))
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        if not data:
            break
        at = rng.randrange(len(data))
        match rng.randrange(8):
            case 0:
                data[at] ^= 1 << rng.randrange(8)
            case 1:
                data[at] = rng.randrange(256)
            case 2:
                offset, width = rng.choice(FIELDS)
                value = rng.choice(NUMBERS if rng.random() < 0.7 else LARGE) % (1 << 8 * width)
                data[offset : offset + width] = value.to_bytes(width, "little")
            case 3:
                del data[at:]
            case 4:
                data += rng.randbytes(rng.randint(1, 40))
            case 5:
                other = rng.choice(corpus)
                data[HEADER.size :] = other[HEADER.size :]
            case 6:
                where = max(HEADER.size, at & ~3)
                data[where : where + 4] = rng.choice(FLOATS)
            case _:
                there = rng.randrange(len(data))
                data[at : at + 4] = data[there : there + 4]
    if rng.random() < 0.5 and len(data) >= HEADER.size:
        data[SIZE_AT : SIZE_AT + 4] = (len(data) - HEADER.size).to_bytes(4, "little")
    return bytes(data)


def read(data: bytes) -> str:
    """Read one frame as a connection does. "waits": more bytes would have to come."""
    if len(data) < HEADER.size:
        return "waits"
    header = frames.parse_header(data[: HEADER.size])
    if header.payload_bytes > frames.PAYLOAD_BYTES_MAX:
        raise Broken(f"a payload of {header.payload_bytes} bytes is accepted")
    if len(data) < HEADER.size + header.payload_bytes:
        return "waits"
    payload = memoryview(data)[HEADER.size : HEADER.size + header.payload_bytes]
    match header.kind:
        case Kind.RESULT:
            check(frames.unpack_result(header, payload)[0], (header.rows, header.hidden))
        case Kind.SPAN:
            asked, rows = frames.unpack_span(header, payload)
            if not (0 <= asked.first < asked.stop and 0 < asked.keep <= header.rows):
                raise Broken(f"a span that cannot be: {asked}")
            check(rows, (header.rows, header.hidden))
        case Kind.BALLAST:
            assert len(payload) <= frames.GROUP_BYTES_MAX
        case Kind.FREE:
            if payload:
                raise Broken(f"a {header.kind.name} with a payload")
        case Kind.STEP:
            step, tokens, rows = frames.unpack_step(header, payload)
            if not (step.logits <= header.rows and 0 < step.patience_s <= frames.PATIENCE_S_MAX):
                raise Broken(f"a step that cannot be: {step}")
            if rows is not None:
                check(rows, (header.rows, header.hidden))
            elif len(tokens) != header.rows:
                raise Broken(f"{header.rows} tokens became {tokens}")
        case Kind.GROUP:
            check_order(groups.read_order(payload))
        case Kind.HELLO:
            if not isinstance(frames.unpack_text(payload), dict):
                raise Broken("a text that is no object")
        case Kind.ERROR:
            frames.refusal(payload)
        case other:
            raise Broken(f"this test does not know {other.name}: add it")
    return header.kind.name


def check_order(order: groups.Order) -> None:
    """Its numbers end up in the kernels' structs."""
    numbers = [value for value in msgspec.structs.astuple(order) if isinstance(value, int)]
    works = [seat.work for seat in getattr(order, "seats", ())]
    fit = all(0 <= n < 1 << 62 for n in numbers) and all(0 < work < 1 << 32 for work in works)
    if not fit or len(works) > GROUP_MAX:
        raise Broken(f"an order that cannot be: {order}")


def check(array: np.ndarray, shape: tuple[int, int]) -> None:
    if array.shape != shape or not np.isfinite(array).all():
        raise Broken(f"shape {array.shape} instead of {shape}, or values that are no numbers")


def valid_payloads(rng: Random) -> list[tuple[Codec, tuple[int, int], bytes]]:
    numbers = np.random.default_rng(rng.randrange(1 << 30))
    found = []
    for codec in Codec:
        for shape in ((1, 1), (2, 24), (3, 70)):
            x = numbers.standard_normal(shape, np.float32)
            x[0, 0] *= 1000
            found.append((codec, shape, b"".join(encode(codec, x, 0.05).pieces)))
    return found


def read_rows(codec: Codec, shape: tuple[int, int], data: bytes) -> str:
    out = np.empty(shape, np.float32)
    decode(codec, data, out)
    check(out, shape)
    return codec.name


def attempt(seen: Counter[str], data: bytes, reader: Callable[[], str]) -> None:
    """Count how one reading ended; anything but a FrameError is the parser's fault."""
    try:
        seen[reader()] += 1
    except FrameError:
        seen["refused"] += 1
    except Exception:
        print(f"bytes: {data.hex()}")
        raise


def fuzz(count: int, seed: int) -> Counter[str]:
    """`count` mutations, nine of ten of whole frames; how they ended, by name."""
    rng, seen = Random(seed), Counter[str]()
    corpus, payloads = valid_frames(rng), valid_payloads(rng)
    raw = [data for _codec, _shape, data in payloads]
    for number in range(count):
        if number % 10:
            data = mutated(rng, corpus)
            attempt(seen, data, lambda data=data: read(data))
        else:
            codec, shape, whole = rng.choice(payloads)
            data = mutated(rng, [whole, whole, whole, rng.choice(raw)])
            attempt(seen, data, lambda c=codec, s=shape, d=data: read_rows(c, s, d))
    return seen


@pytest.mark.parametrize(
    ("count", "seed"),
    [(10_000, 1), *(pytest.param(200_000, seed, marks=pytest.mark.slow) for seed in range(2, 7))],
)
def test_damaged_frames_are_refused_or_keep_their_promises(count: int, seed: int) -> None:
    seen = fuzz(count, seed)
    assert {kind.name for kind in Kind} | {codec.name for codec in Codec} <= set(seen)
    assert seen["refused"] > count / 4
    assert sum(seen.values()) == count


def test_a_parser_that_lets_nan_through_would_be_noticed(monkeypatch) -> None:
    nan = np.full((1, 1), np.nan)
    monkeypatch.setattr(frames, "unpack_result", lambda _header, _payload: (nan, 0))
    with pytest.raises(Broken):
        fuzz(2_000, seed=1)
