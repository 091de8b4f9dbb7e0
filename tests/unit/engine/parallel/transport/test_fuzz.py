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
from coeld.engine.model.batch import Batch, Opening, Segment
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.frames import HEADER, FrameKind
from coeld.errors import FrameError
from coeld.sizing.shares import GROUP_MAX
from coeld.wire.layout import Block
from lab.sizes import sized
from tests.harness.seeds import seeds

NUMBERS = (0, 1, 2, 3, 4, 7, 127, 128, 255, 256, 511, 512, 513, 1023, 1024, 4095, 4096, 4097)
LARGE = (0x7FFF, 0x8000, 0xFFFF, 1 << 16, 1 << 20, (1 << 26) + 1, 1 << 31, (1 << 32) - 1)
FLOATS = [struct.pack("<f", value) for value in (np.nan, np.inf, -np.inf, -1.0, 3e38, 1e-45)]
MESSAGE_BYTES_MAX, HIDDEN = 1 << 16, 8
FIELDS = [(0, 4), (4, 1), (5, 1), (24, 4)]
"""Offset and width of what a header holds (coeld/engine/parallel/transport/frames.py)."""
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
        rows, number = rng.randint(1, 4), rng.getrandbits(62)
        x, keys = numbers.standard_normal((rows, HIDDEN), np.float32), rng.sample(range(64), rows)
        text = {"message": "x" * rng.randrange(30), "swarm": "home"}
        ranks = tuple(frames.RankInfo(name * 16, 1, ("127.0.0.1", 1), b"abc") for name in "ab")
        blocks = Block("a" * 16, 0, 3, 0, 9), Block("b" * 16, 0, 3, 9, 24)
        batch = Batch([Segment(number, 3, keys, 1)], error=0.1)
        requests = (
            frames.Forward(batch, frames.pack_rows(x)),
            frames.Forward(batch, frames.pack_rows(x, coded(rng, x))),
            frames.Open(Opening([(number, keys)])),
            frames.GroupPlan(number, 1, ranks, blocks),
            frames.Meet(number, 0),
            frames.AddChannel(),
            frames.Lead(blocks, (1,)),
            frames.Enquiry(blocks, ()),
            frames.Free([number]),
        )
        packed = (
            *map(frames.pack_message, requests),
            frames.pack_text(FrameKind.HELLO, text),
            frames.pack_text(FrameKind.ERROR, text),
        )
        found += [b"".join(pieces) for pieces in packed]
    return found + [b"".join(frames.pack(kind, text)) for kind in FrameKind for text in TEXTS]


def coded(rng: Random, x: np.ndarray) -> Coded:
    codec = rng.choice(list(Codec))
    return codec, encode(codec, x, 0.1)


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
    header = frames.parse_header(data[: HEADER.size], MESSAGE_BYTES_MAX)
    if header.payload_bytes > MESSAGE_BYTES_MAX:
        raise Broken(f"a payload of {header.payload_bytes} bytes is accepted")
    if len(data) < HEADER.size + header.payload_bytes:
        return "waits"
    payload = memoryview(data)[HEADER.size : HEADER.size + header.payload_bytes]
    match header.kind:
        case FrameKind.MESSAGE:
            check_request(frames.unpack_request(payload))
        case FrameKind.HELLO:
            if not isinstance(frames.unpack_text(payload), dict):
                raise Broken("a text that is no object")
        case FrameKind.ERROR:
            frames.unpack_refusal(payload)
        case other:
            raise Broken(f"this test does not know {other.name}: add it")
    return header.kind.name


def integers(value) -> list[int]:
    if isinstance(value, list | tuple):
        return [number for each in value for number in integers(each)]
    return [value] if isinstance(value, int) else []


def check_request(request: frames.Request) -> None:
    """Its numbers end up in the kernels' structs."""
    ranks = getattr(request, "ranks", ())
    fit = all(0 <= number < 1 << 63 for number in integers(msgspec.structs.astuple(request)))
    if not fit or len(ranks) > GROUP_MAX or not all(0 < rank.work < 1 << 32 for rank in ranks):
        raise Broken(f"a request that cannot be: {request}")
    if (hidden := getattr(request, "hidden", None)) is not None:
        check(frames.unpack_rows(hidden, hidden.rows, HIDDEN), (hidden.rows, HIDDEN))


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


@pytest.mark.parametrize("seed", seeds(range(1, 7), quick=1, usual=2))
def test_damaged_frames_are_refused_or_keep_their_promises(seed: int) -> None:
    count = 10_000 if seed == 1 else sized(60_000, 200_000)
    seen = fuzz(count, seed)
    assert {kind.name for kind in FrameKind} | {codec.name for codec in Codec} <= set(seen)
    assert seen["refused"] > count / 4


def test_a_parser_that_lets_nan_through_would_be_noticed(monkeypatch) -> None:
    nan = np.full((1, 1), np.nan)
    monkeypatch.setattr(frames, "unpack_rows", lambda *_packed: nan)
    with pytest.raises(Broken):
        fuzz(2_000, seed=1)
