"""A download waits out what passes, fails at once for what does not, and keeps to its rate."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from huggingface_hub import constants

from coeld.errors import FetchFailed
from coeld.importing.sources.pacing import DownloadLimits, Pacer, TransientFailure
from coeld.ui.cli import main
from lab.daemons.driver import free_ports
from lab.daemons.hub_server import COMMIT, Handler, Hub
from tests.harness.downloads import VirtualTime
from tests.harness.home_line import HomeLine, home_line

ADD = ["model", "add", "hf:org/Tiny-GGUF"]


@pytest.fixture
def clock(monkeypatch) -> VirtualTime:
    return VirtualTime(monkeypatch)


@pytest.fixture
def line(hub: Hub, monkeypatch) -> Iterator[HomeLine]:
    with home_line(hub) as line:
        for name, value in line.environment.items():
            monkeypatch.setenv(name, value)
        yield line


def refuse_once(monkeypatch, step: str, status: int, headers: dict, body: bytes = b"") -> None:
    original = getattr(Handler, step)

    def refuse(handler: Handler, *_) -> None:
        monkeypatch.setattr(Handler, step, original)
        handler.reply(status, body, headers)

    monkeypatch.setattr(Handler, step, refuse)


def test_a_refused_signed_address_is_replaced_a_few_times(hub, clock, monkeypatch, capsys) -> None:
    refuse_once(monkeypatch, "content", 403, {})
    assert main(ADD) == 0
    monkeypatch.setattr(Handler, "content", lambda handler, _: handler.reply(403, b""))
    assert main([*ADD, "--name", "second"]) == 1
    said = capsys.readouterr().err.splitlines()[-1]
    assert ("content server localhost" in said, "HF_TOKEN" in said) == (True, False)
    assert clock.now_s < 60


def test_a_content_server_that_cannot_be_reached_is_named(hub, clock, capsys) -> None:
    hub.elsewhere = f"http://localhost:{free_ports(1)[0]}"
    assert main(ADD) == 1
    first, *_, last = capsys.readouterr().err.splitlines()
    assert "from localhost was cut off" in first
    assert "DNS filter blocks localhost" in last


def test_each_outage_of_a_quarter_of_an_hour_is_waited_out(line, clock, tiny_gguf, capsys) -> None:
    returns_s = [900, 1815]
    line.cut_after_bytes = third = tiny_gguf.stat().st_size // 3

    def reconnect() -> None:
        if clock.now_s >= returns_s[0]:
            del returns_s[0]
            line.cut_after_bytes = third if returns_s else 9 * third
            line.away.clear()

    clock.after_pause = reconnect
    assert (main(ADD), returns_s) == (0, [])
    said = capsys.readouterr().err
    assert (said.count("retrying for up to 20 min"), said.count("the download goes on")) == (2, 2)
    assert 25 < said.count("waiting") < 35, "once a minute"


def test_a_hub_that_was_never_reached_is_given_up_within_a_minute(line, clock, capsys) -> None:
    line.away.set()
    said = []
    clock.after_pause = lambda: said.append(capsys.readouterr().err)
    assert main(ADD) == 1
    assert "the hub could not be asked" in said[0]
    assert 30 < clock.now_s < 60


@pytest.mark.parametrize("timeout_s", [4, 16, 40])
def test_that_minute_includes_the_timeouts(clock, timeout_s: int) -> None:
    def attempt() -> None:
        clock.sleep(timeout_s)
        raise TransientFailure("timed out", "try again.")

    with pytest.raises(FetchFailed):
        Pacer(DownloadLimits(), print).retry(attempt)
    assert clock.now_s < 60


@pytest.mark.parametrize("cached", ["tiny.gguf", "README.md", "tiny-00001-of-00002.gguf"])
def test_only_a_complete_cached_copy_ends_the_wait(hub, line, clock, tiny_gguf, cached) -> None:
    snapshot = Path(constants.HF_HUB_CACHE, "models--org--Tiny-GGUF/snapshots", COMMIT)
    snapshot.mkdir(parents=True)
    shutil.copy(tiny_gguf, snapshot / cached)
    line.away.set()
    clock.after_pause = line.away.clear
    assert main(["model", "add", f"hf:org/Tiny-GGUF@{COMMIT}"]) == 0
    assert bool(clock.now_s) == bool(hub.sent) == (cached != "tiny.gguf")


@pytest.mark.parametrize(
    ("step", "status", "headers", "wait_s"),
    [
        ("info", 429, {"RateLimit": '"api";r=0;t=240'}, 240),
        ("tree", 502, {"RateLimit": '"api";r=9;t=240', "Retry-After": "soon"}, 0.5),
        ("content", 429, {"Retry-After": "1800"}, 1800),
        ("content", 503, {"Retry-After": "Mon, 01 Jan 2001 00:02:00 GMT"}, 120),
    ],
)
def test_the_servers_waiting_time_is_honoured(
    hub, clock, monkeypatch, capsys, step, status, headers, wait_s
) -> None:
    monkeypatch.setattr(Handler, "date_time_string", lambda _: "Mon, 01 Jan 2001 00:00:00 GMT")
    refuse_once(monkeypatch, step, status, headers)
    assert (main(ADD), clock.now_s) == (0, wait_s)
    assert "waiting" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("step", "status", "headers", "said"),
    [
        ("info", 404, {}, "spelling"),
        ("resolve", 403, {}, "refused"),
        ("content", 429, {"Retry-After": "86400"}, "in 86400 s"),
        ("content", 402, {"X-Error-Code": "EgressLimitReached"}, "(Used up.[2J)"),
        ("content", 402, {"X-Error-Message": "Wait until May."}, "(Wait until May.)"),
    ],
)
def test_a_refusal_fails_at_once(hub, clock, monkeypatch, capsys, step, status, headers, said):
    refuse_once(monkeypatch, step, status, headers, rb'{"error": "Used up.\u001b[2J"}')
    assert (main(ADD), clock.now_s) == (1, 0)
    assert said in capsys.readouterr().err


@pytest.mark.parametrize("status", [407, 502])
def test_a_proxy_is_waited_for_unless_it_refuses(hub, line, clock, monkeypatch, status) -> None:
    monkeypatch.setattr(Handler, "do_CONNECT", lambda h: h.reply(status, b""), raising=False)
    monkeypatch.setattr(constants, "ENDPOINT", hub.url.replace("http:", "https:"))
    monkeypatch.setenv("https_proxy", line.environment["http_proxy"])
    assert (main(ADD), clock.now_s > 0) == (1, status == 502)


@pytest.mark.parametrize(("text", "bytes_per_s"), [("50kB/s", 50_000), ("2M", 2 << 20)])
def test_the_rate_is_limited(hub, clock, text: str, bytes_per_s: int) -> None:
    assert main([*ADD, "--limit-rate", text]) == 0
    assert hub.weight_bytes() / clock.now_s == pytest.approx(bytes_per_s)


def test_an_idle_hour_saves_up_no_burst(clock) -> None:
    pacer = Pacer(DownloadLimits(bytes_per_s=1000), print)
    clock.sleep(3600)
    pacer.throttle(10_000)
    assert 3609 < clock.now_s <= 3610


@pytest.mark.parametrize("text", ["0", "5", "fast", "2Mbit"])
def test_what_is_not_a_rate_is_refused(hub, capsys, text: str) -> None:
    with pytest.raises(SystemExit):
        main(["run", "hf:org/Tiny-GGUF", "--limit-rate", text])
    assert "such as 500kB" in capsys.readouterr().err
