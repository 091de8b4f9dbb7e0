"""The scheduler with a decoder that counts: fair turns, chunked prompts, every way to end."""

import itertools
from random import Random

import numpy as np
import pytest

from coeld.datapath import scheduler
from coeld.datapath.request import PREFILL_CHUNK_TOKENS, Cancelled, Request
from coeld.datapath.scheduler import Scheduler
from coeld.datapath.session import SpanLost
from coeld.errors import NotCovered

VOCAB = 16


class Session:
    """Nothing of the one before is left."""

    def __init__(self, line: int) -> None:
        self.line, self.tokens = line, []
        self.astray = self.freed = False

    @property
    def length(self) -> int:
        return len(self.tokens)

    def free(self) -> None:
        self.freed = True


class Reply:
    came = given_up = False


class CountingDecoder:
    """The next token is always the last one plus one; remembers what it was asked."""

    narrow = ()

    def __init__(self) -> None:
        self.passes: list[tuple[str, int]] = []
        self.raises: dict[str, Exception] = {}
        self.lost_after: list[int] = []
        """Passes after which a route is lost."""
        self.sessions: list[Session] = []
        self.syncs = 0
        """How often a session was brought in line because it was astray."""
        self.pauses: dict[str, list[Reply]] = {}
        """Requests whose passes wait for an answer, and what they waited for."""
        self.waits: list[int] = []
        """For how many answers was waited, each time."""
        self.peers = self

    def depart(self, line: int) -> Session:
        self.sessions.append(Session(line))
        return self.sessions[-1]

    def inherit(self, _prompt, _line: int) -> None:
        return None

    def end(self, session: Session, rests: bool) -> bool:
        if not rests:
            session.free()
        return rests

    def sync(self, session: Session, _request: Request) -> None:
        self.syncs += session.astray
        if session.astray:
            session.tokens = []
        session.astray = False

    def ready(self, replies, until_s: float) -> list[Reply]:
        if until_s == float("inf"):
            self.waits.append(len(replies))
            assert not any(reply.came for reply in replies)
            replies[0].came = True
        return [reply for reply in replies if reply.came]

    def give_up(self, reply: Reply) -> None:
        reply.given_up = True

    def step(self, session, request):
        tokens = request.next_tokens(session.length)
        if request.id in self.pauses:
            reply = Reply()
            self.pauses[request.id].append(reply)
            yield reply
            assert reply.came
        assert not session.freed
        if self.lost_after and len(self.passes) == self.lost_after[0]:
            self.lost_after.pop(0)
            raise SpanLost("gone")
        self.passes.append((request.id, len(tokens)))
        if request.id in self.raises:
            raise self.raises[request.id]
        session.tokens += tokens
        logits = np.zeros((1, VOCAB), np.float32)
        logits[0, (tokens[-1] + 1) % VOCAB] = 1
        return logits


class Notes:
    def __init__(self, stop_at: int = -1) -> None:
        self.tokens: list[int] = []
        self.end: object = None
        self.stop_at = stop_at

    def token(self, token: int) -> bool:
        self.tokens.append(token)
        return token == self.stop_at

    def done(self, request, reason) -> None:
        self.end = reason

    def failed(self, request, error) -> None:
        self.end = error


def play(decoder, *requests: Request) -> None:
    scheduler = Scheduler(decoder)
    for request in requests:
        scheduler.submit(request)
    while scheduler.active:
        scheduler.turn()


def test_an_answer_ends_at_its_length() -> None:
    notes = Notes()
    play(CountingDecoder(), Request("a", [0], 3, notes))
    assert notes.tokens == [1, 2, 3]
    assert notes.end == "length"


def test_end_of_turn_ends_an_answer_and_is_not_shown() -> None:
    notes = Notes()
    play(CountingDecoder(), Request("a", [0], 9, notes, eos_tokens=frozenset({3})))
    assert notes.tokens == [1, 2]
    assert notes.end == "stop"


def test_a_stop_string_ends_an_answer() -> None:
    notes = Notes(stop_at=2)
    play(CountingDecoder(), Request("a", [0], 9, notes))
    assert (notes.tokens, notes.end) == ([1, 2], "stop")


def test_a_long_prompt_comes_in_chunks_between_the_tokens_of_others() -> None:
    decoder = CountingDecoder()
    long = Request("long", [0] * (2 * PREFILL_CHUNK_TOKENS + 5), 1, Notes())
    play(decoder, Request("short", [0], 4, Notes()), long)
    assert decoder.passes == [
        ("short", 1),
        ("long", PREFILL_CHUNK_TOKENS),
        ("short", 1),
        ("long", PREFILL_CHUNK_TOKENS),
        ("short", 1),
        ("long", 5),
        ("short", 1),
    ]


def test_while_one_waits_for_its_peer_others_go_on() -> None:
    decoder, scheduler = CountingDecoder(), None
    decoder.pauses = {"far": []}
    scheduler = Scheduler(decoder)
    far, near = (Request(name, [0], 4, Notes()) for name in ("far", "near"))
    scheduler.submit(far)
    scheduler.submit(near)
    for _ in range(3):
        scheduler.turn()
    assert (far.generated, near.generated, decoder.waits) == (0, 3, [])
    decoder.pauses["far"][0].came = True
    scheduler.turn()
    assert decoder.passes == [*[("near", 1)] * 3, ("far", 1), ("near", 1)]
    scheduler.turn()
    assert decoder.waits == [1], "only when nothing else is to do"
    while scheduler.active:
        scheduler.turn()
    assert far.listener.tokens == near.listener.tokens == [1, 2, 3, 4]
    assert decoder.waits == [1, 1, 1]


def test_each_of_two_that_wait_goes_on_when_its_answer_is_there() -> None:
    decoder = CountingDecoder()
    decoder.pauses = {"a": [], "b": []}
    scheduler = Scheduler(decoder)
    a, b = (Request(name, [0], 3, Notes()) for name in ("a", "b"))
    scheduler.submit(a)
    scheduler.submit(b)
    scheduler.turn()
    assert a.session.line == 0 != b.session.line, "peers run their spans side by side"
    assert (decoder.waits, a.generated, b.generated) == ([2], 1, 0)
    decoder.pauses["b"][0].came = True
    scheduler.turn()
    assert (len(decoder.pauses["a"]), b.generated) == (2, 1)
    while scheduler.active:
        scheduler.turn()
    assert a.listener.tokens == b.listener.tokens == [1, 2, 3]
    late = Request("late", [0], 2, Notes())
    scheduler.submit(late)
    scheduler.turn()
    assert late.session.line == 0


def with_one_that_waits() -> tuple[CountingDecoder, Scheduler, Request, Request]:
    """The first of two requests waits for a peer."""
    decoder = CountingDecoder()
    decoder.pauses = {"a": []}
    scheduler = Scheduler(decoder)
    a, b = (Request(name, [0], 9, Notes()) for name in ("a", "b"))
    scheduler.submit(a)
    scheduler.submit(b)
    scheduler.turn()
    return decoder, scheduler, a, b


def test_who_is_cancelled_while_it_waits_leaves_when_its_answer_is_there() -> None:
    decoder, scheduler, a, b = with_one_that_waits()
    a.cancelled.set()
    scheduler.turn()
    assert scheduler.active == [a, b]
    decoder.pauses["a"][0].came = True
    scheduler.turn()
    assert (scheduler.active, a.listener.end, decoder.sessions[0].freed) == ([b], None, True)


def test_when_all_fail_who_waits_is_told_too() -> None:
    decoder, scheduler, a, _ = with_one_that_waits()
    scheduler.fail_all(NotCovered("closed", 0))
    assert isinstance(a.listener.end, NotCovered)
    assert decoder.pauses["a"][0].given_up
    assert all(session.freed for session in decoder.sessions)


def test_others_wait_for_their_turn_and_for_memory() -> None:
    scheduler = Scheduler(CountingDecoder())
    scheduler.active_max, scheduler.tokens_max = 2, 20
    requests = [Request(str(n), [0] * size, 3, Notes()) for n, size in enumerate((5, 30, 1, 1))]
    for request in requests:
        scheduler.submit(request)
    assert scheduler.active == requests[:1], "the second has no room beside it"
    requests[2].cancelled.set()
    seen = []
    while scheduler.active:
        scheduler.turn()
        seen.append([request.id for request in scheduler.active])
    assert [ids for ids, _ in itertools.groupby(seen)] == [["0"], ["1"], ["3"], []]
    assert not scheduler.waiting


def test_one_request_that_fails_does_not_touch_the_others() -> None:
    decoder = CountingDecoder()
    decoder.raises["bad"] = NotCovered("missing", 7)
    decoder.raises["gone"] = Cancelled()
    bad, good, gone = Notes(), Notes(), Notes()
    play(
        decoder,
        Request("bad", [0], 2, bad),
        Request("good", [0], 2, good),
        Request("gone", [0], 2, gone),
    )
    assert isinstance(bad.end, NotCovered)
    assert good.end == "length"
    assert gone.end is None


def test_a_cancelled_request_leaves_without_another_pass() -> None:
    decoder, notes = CountingDecoder(), Notes()
    request = Request("a", [0], 9, notes)
    request.cancelled.set()
    play(decoder, request)
    assert decoder.passes == []
    assert notes.end is None


def test_whoever_fails_gives_its_caches_back_and_those_of_answers_rest() -> None:
    decoder = CountingDecoder()
    decoder.raises["bad"] = NotCovered("missing", 7)
    scheduler = Scheduler(decoder)
    for name, tokens_max in (("good", 1), ("bad", 2), ("long", 9)):
        scheduler.submit(Request(name, [0], tokens_max, Notes(), cache_prompt=True))
    scheduler.turn()
    assert [session.freed for session in decoder.sessions] == [False, True, False]
    assert scheduler.resting.sessions == decoder.sessions[:1]
    scheduler.fail_all(NotCovered("closed", 0))
    assert all(session.freed for session in decoder.sessions)
    assert scheduler.active == scheduler.resting.sessions == []


@pytest.mark.parametrize("seed", range(50))
def test_a_lost_way_is_travelled_again_and_nothing_is_said_twice(seed: int) -> None:
    rng = Random(seed)
    prompt = [rng.randrange(VOCAB) for _ in range(rng.choice([1, 5, PREFILL_CHUNK_TOKENS + 3]))]
    decoder, notes = CountingDecoder(), Notes()
    decoder.lost_after = sorted(rng.randrange(60) for _ in range(rng.randint(1, 4)))
    request = Request("a", prompt, 12, notes)
    play(decoder, request)
    expected = [(prompt[-1] + 1 + step) % VOCAB for step in range(12)]
    assert notes.tokens == expected, f"seed={seed}"
    assert decoder.sessions[-1].tokens == (prompt + expected)[:-1], f"seed={seed}"
    assert all(session.freed for session in decoder.sessions)
    assert len(request.stalls_s) <= decoder.syncs


def test_what_was_generated_is_replayed_in_chunks() -> None:
    decoder = CountingDecoder()
    decoder.lost_after = [4]
    play(decoder, Request("a", [0, 1], 5, Notes()))
    assert [count for _id, count in decoder.passes] == [2, 1, 1, 1, 2, 4]


def test_slow_replays_between_a_few_lost_routes_do_not_fail_an_answer(monkeypatch) -> None:
    monkeypatch.setattr(scheduler, "ASTRAY_S_MAX", 0)
    decoder, notes = CountingDecoder(), Notes()
    decoder.lost_after = [4, 5, 6]
    play(decoder, Request("a", [0, 1], 5, notes))
    assert (len(notes.tokens), notes.end, decoder.lost_after) == (5, "length", [])


def test_a_request_that_gets_nowhere_fails_with_what_to_do(monkeypatch) -> None:
    monkeypatch.setattr(scheduler, "ASTRAY_S_MAX", 0.01)
    decoder, notes = CountingDecoder(), Notes()
    decoder.raises["a"] = SpanLost("nobody there")
    play(decoder, Request("a", [0], 9, notes))
    assert isinstance(notes.end, NotCovered)
    assert "nobody there" in str(notes.end)
    assert decoder.syncs > 1


def test_what_a_token_takes_is_that_of_a_lone_answer() -> None:
    scheduler = Scheduler(CountingDecoder())
    one, other = (Request(name, [0] * 5, 9, Notes()) for name in "ab")
    scheduler.submit(one)
    scheduler.submit(other)
    for _ in range(5):
        scheduler.turn()
    assert scheduler.token_s == 0
    other.cancelled.set()
    while scheduler.active:
        scheduler.turn()
    assert scheduler.token_s > 0
