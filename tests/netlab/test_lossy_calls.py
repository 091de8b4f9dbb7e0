"""Answers over links that lose packets: real engines, real sockets, real kernel."""

import socket
import time

import pytest

from lab.engines.layouts import Span
from lab.engines.span_devices import EXPERTS, LOTS, A, B
from lab.network import PROFILES, Lab, missing
from tests.harness.lab_engines import engines_in

REASON = missing()
pytestmark = pytest.mark.skipif(REASON is not None, reason=REASON or "")

ASKED = {"max_tokens": 16}
"""In step that is about a hundred exchanges."""
LOSSY_EXCHANGES = 50
"""Half of the exchanges lose a packet, and must recover sooner than TCP does by default."""


def default_recovery_s(lab: Lab) -> float:
    """Measures what one lost packet costs a TCP connection with the kernel's default options."""
    with lab.inside("b"):
        listener = socket.create_server(("", 0))
    with lab.inside("a"):
        sender = socket.create_connection((lab.addresses["b"], listener.getsockname()[1]), 30)
    with listener, sender, listener.accept()[0] as receiver:
        lab.cut("a", "b")
        began_s = time.monotonic()
        sender.sendall(b"x")
        while not lab.show()["a > b"]["cut"]:
            pass
        lab.heal()
        receiver.settimeout(30)
        assert receiver.recv(1) == b"x"
        return time.monotonic() - began_s


@pytest.mark.parametrize("route", [(), (Span(A, 0, 1), Span(B, 1, 3))], ids=["in step", "spans"])
@pytest.mark.timing
def test_answers_go_on_though_three_packets_in_ten_are_lost(tiny, tiny_store, route) -> None:
    shares = {"a": LOTS[:EXPERTS], "b": LOTS}
    options = {"call_deadline_ms": 1000, "patience_s": 30}
    with (
        Lab(list(shares), PROFILES["lan"]) as lab,
        engines_in(lab, tiny_store.root, tiny, shares, route, **options) as engines,
    ):
        default_s = default_recovery_s(lab)
        began_s = time.monotonic()
        expected, _done = engines["a"].answer("sound", **ASKED)
        sound_s = time.monotonic() - began_s
        lab.link("a", "b", loss=0.3)
        lab.link("b", "a", loss=0.3)
        began_s = time.monotonic()
        engines["a"].generate("lossy", **ASKED)
        # A group needs new connections, which may be too slow once: then it is formed again.
        text, ends = "", ("done", "error", *["call_failed"] * bool(route))
        while (last := engines["a"].hear("token", *ends))["ev"] == "token":
            text += last["text"]
        took_s = time.monotonic() - began_s
    print(f"{took_s:.1f} s, {sound_s:.1f} s without loss; a default recovery {default_s:.2f} s")
    assert (last["ev"], text) == ("done", expected), last
    assert took_s - sound_s < LOSSY_EXCHANGES * default_s
