"""Sealed control messages: who can read them, and what is not taken."""

from random import Random

import pytest

from coeld.errors import FrameError
from coeld.trust.sealing import HEAD_BYTES, WINDOW, Sealer
from lab.engines.trusted import swarm
from lab.sizes import sized

KEY = swarm()
TOPIC = "coeld/1/home/all/0123456789abcdef"


def test_members_read_what_members_wrote_and_the_words_are_nowhere_in_it() -> None:
    one, other = Sealer(KEY), Sealer(KEY)
    sealed = one.seal(TOPIC, b"the answer is 42")
    assert other.open(TOPIC, sealed) == b"the answer is 42"
    assert b"answer" not in sealed
    assert one.seal(TOPIC, b"the answer is 42")[HEAD_BYTES:] != sealed[HEAD_BYTES:]


def test_another_key_another_topic_and_any_altered_byte_are_refused() -> None:
    one, rng = Sealer(KEY), Random(1)
    sealed = one.seal(TOPIC, b"x" * 100)
    with pytest.raises(FrameError, match="another key"):
        Sealer(swarm()).open(TOPIC, sealed)
    with pytest.raises(FrameError, match="altered"):
        Sealer(KEY).open(TOPIC.replace("home", "away"), sealed)
    for _ in range(200):
        at = rng.randrange(len(sealed))
        altered = sealed[:at] + bytes((sealed[at] ^ rng.randrange(1, 256),)) + sealed[at + 1 :]
        with pytest.raises(FrameError):
            Sealer(KEY).open(TOPIC, altered)
    for end in range(len(sealed)):
        with pytest.raises(FrameError):
            Sealer(KEY).open(TOPIC, sealed[:end])


@pytest.mark.parametrize("seed", range(sized(4, 20)))
def test_each_message_is_taken_once_in_any_order(seed: int) -> None:
    rng, one, other = Random(seed), Sealer(KEY), Sealer(KEY)
    sealed = [one.seal(TOPIC, b"%d" % number) for number in range(300)]
    played = sealed + rng.choices(sealed, k=300)
    rng.shuffle(played)
    heard = [other.open(TOPIC, message) for message in played]
    taken = [message for message in heard if message is not None]
    assert sorted(taken) == sorted(b"%d" % number for number in range(300)), f"seed={seed}"


def test_what_comes_much_too_late_is_dropped_unless_it_may_be_old() -> None:
    one, other = Sealer(KEY), Sealer(KEY)
    will = one.seal(TOPIC, b"last will")
    late = [one.seal(TOPIC, b"late") for _ in range(2)]
    for _ in range(WINDOW):
        assert other.open(TOPIC, one.seal(TOPIC, b"news")) == b"news"
    assert [other.open(TOPIC, message) for message in late] == [None, None]
    assert other.open(TOPIC, will, again=True) == b"last will"
