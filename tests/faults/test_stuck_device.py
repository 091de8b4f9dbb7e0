"""A model on three daemons, beside a fourth that answers pings but no request for KV pages."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from lab.daemons import driver
from lab.sizes import sized
from lab.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.swarm, pytest.mark.timing, pytest.mark.idle]
STORY = "Write a long story about a lighthouse keeper."
SITECUSTOMIZE = """
import pathlib, sys, threading

if "coeld.engine" in sys.orig_argv:
    from coeld.engine.parallel.kv_copies.copy_session import CopyService

    handle, stuck = CopyService.handle, pathlib.Path(__file__).with_name("stuck")

    def hanging(service, request):
        if stuck.exists():
            stuck.write_text("asked")
            threading.Event().wait()
        return handle(service, request)

    CopyService.handle = hanging
"""


class Round(NamedTuple):
    text: str
    took_s: float


def cached_share(device: driver.Device, week: int) -> float:
    """Send a prompt of about 340 tokens."""
    days = (f"On day {day} the lamp burned all night." for day in range(10, 32))
    prompt = f"Week {week}. {' '.join(days)} Sum this up."
    *_, last = driver.stream(device.socket, prompt, 1, model=device.model)
    return last["usage"]["prompt_tokens_details"]["cached_tokens"] / last["usage"]["prompt_tokens"]


def play(device: driver.Device, weeks: list[int]) -> Round:
    """Stream a story, and send new prompts meanwhile."""
    story = driver.stream(device.socket, STORY, 60, model=device.model)
    chunks, began_s = [next(story) for _ in range(3)], time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        shares = pool.map(lambda week: cached_share(device, week), weeks)
        chunks += story
        assert all(share < 0.25 for share in shares)
    pieces = (each["delta"].get("content") or "" for chunk in chunks for each in chunk["choices"])
    return Round("".join(pieces), time.monotonic() - began_s)


def test_three_devices_keep_their_pace_while_a_fourth_is_stuck(request, tmp_path, monkeypatch):
    fixture, model = sized(("real_store", driver.MODEL), ("granite_store", driver.GRANITE))
    trunk_mb = request.getfixturevalue(fixture).manifest(model).demand().trunk_bytes // 10**6
    budgets_mb = [driver.budget_mb(4, model) + sized(8, 100)] * 3 + [trunk_mb + 1]
    options = {"settings": {"engine": {"prefix_cache_disk_mb": 500}}, "key": driver.new_key()}
    with driver.configured(tmp_path, budgets_mb, model=model, offload=False, **options) as devices:
        *three, fourth = devices
        (fourth.folder / "sitecustomize.py").write_text(SITECUSTOMIZE)
        for device in three:
            device.start()
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(fourth.folder))
            fourth.start()
        driver.drain(devices)
        assert [driver.lots_served(each) > 0 for each in devices] == [True, True, True, False]
        play(three[0], [])
        undisturbed = play(three[0], [1, 2])
        (fourth.folder / "stuck").touch()
        disturbed = play(three[0], [3, 4])
        print(f"undisturbed {undisturbed.took_s:.1f} s, stuck {disturbed.took_s:.1f} s")
        assert (fourth.folder / "stuck").read_text() == "asked"
        assert disturbed.text == undisturbed.text
        assert disturbed.took_s < 1.5 * undisturbed.took_s
        assert not any(each.status()["engine"]["stats"]["avoided"] for each in three)
        assert cached_share(three[1], 4) > 0.9

        # Removing it discards all that it may have computed, in memory and on disk.
        saved = [*tmp_path.glob("d[123]/state/prefix-cache/*/*")]
        assert saved
        command = three[0].command("remove", fourth.name, "--config", three[0].config)
        subprocess.run(command, check=True, stdin=subprocess.DEVNULL)
        until(lambda: not any(path.exists() for path in saved))
        driver.drain(three)
        assert cached_share(three[0], 4) == 0

        driver.stop(devices)
        for device in three:
            device.start()
        driver.drain(three)
        assert cached_share(three[2], 4) > 0.8, "all full pages survive a restart after that flush"
