"""Runs encrypted daemons as one tensor-parallel group, with faults that can be switched on."""

import http.client
import os
import threading
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from lab.daemons import driver, engine_faults
from lab.waiting import WAIT_S, until

SLOWDOWN = 50
"""Devices that claim to be so much slower gain from a group of all, even with a tiny model."""


class FaultyDevice(driver.Device):
    """See lab.daemons.engine_faults for the names of its files."""

    time_zone = "UTC0"

    def command(self, *words: str | Path) -> list[str | Path]:
        paths = str(engine_faults.prepare(self.folder)), os.environ.get("PYTHONPATH", "")
        variables = f"PYTHONPATH={os.pathsep.join(filter(None, paths))}", f"TZ={self.time_zone}"
        return ["env", *variables, *super().command(*words)]

    def fault(self, name: str, is_on: bool = True) -> None:
        (self.folder / name).touch() if is_on else (self.folder / name).unlink(missing_ok=True)

    def take_lines(self, name: str) -> list[str]:
        """Return what was appended to a file since the last call."""
        path = self.folder / name
        lines = path.read_text().splitlines() if path.exists() else []
        path.unlink(missing_ok=True)
        return lines


class GroupDevice(FaultyDevice):
    def configure(self, mqtt_port: int, seed_port: int, budget_mb: int, threads: int) -> None:
        super().configure(mqtt_port, seed_port, budget_mb, threads)
        self.seem_slower(SLOWDOWN)
        self.set(swarm={"spans": False})


class Chat(threading.Thread):
    """Streams a seeded answer of a fixed length, and notes when each piece arrives. The text
    includes any log-probabilities."""

    def __init__(
        self,
        device: driver.Device,
        prompt: str | list[int],
        tokens: int,
        wait_s: float = WAIT_S,
        **options: Any,
    ) -> None:
        super().__init__(daemon=True)
        options = {
            "model": device.model,
            "temperature": 1.0,
            "seed": 7,
            "ignore_eos": True,
        } | options
        self._stream = driver.stream(device.socket, prompt, tokens, wait_s, **options)
        self._now, self._wait_s = device.now, wait_s
        self.text, self.times_s, self.usage = "", list[float](), dict[str, Any]()
        self.error: Exception | None = None
        self.ended_s = 0.0
        self._arrived = threading.Condition()
        self.start()

    def run(self) -> None:
        try:
            for chunk in self._stream:
                self.usage = chunk.get("usage") or {}
                for choice in chunk["choices"]:
                    if piece := choice.get("text") or choice.get("delta", {}).get("content"):
                        with self._arrived:
                            self.text += f"{piece}{choice.get('logprobs') or ''}"
                            self.times_s.append(self._now())
                            self._arrived.notify_all()
        except (driver.Failed, OSError, http.client.HTTPException) as error:
            self.error = error
        with self._arrived:
            self.ended_s = self._now()
            self._arrived.notify_all()

    def until(self, pieces: int, or_end: bool = False) -> "Chat":
        with self._arrived:
            self._arrived.wait_for(
                lambda: len(self.times_s) >= pieces or self.ended_s, self._wait_s
            )
        if len(self.times_s) < pieces and not (or_end and self.ended_s):
            raise driver.Failed(f"only {len(self.times_s)} pieces arrived: {self.error}")
        return self

    def finish(self) -> "Chat":
        self.join(self._wait_s)
        if not self.details:
            raise driver.Failed(f"the answer did not end: {self.error}")
        return self

    @property
    def details(self) -> dict[str, Any]:
        return self.usage.get("x_coeld", {})

    @property
    def pause_s(self) -> float:
        return max(later - earlier for earlier, later in pairwise(self.times_s))


def roles(devices: Sequence[GroupDevice]) -> list[GroupDevice]:
    """Start the devices that do not run, and wait until all compute under one coordinator. Return
    that one, then its successors."""

    def coordinator() -> str | None:
        driver.drain(devices)
        if all(len(each.status()["node"]["routes"]["group"]) == len(devices) for each in devices):
            found = [Chat(device, "Hi", 1).finish().details for device in devices]
            name = found[0]["coordinator"]
            if all((d["coordinator"], len(d["devices"])) == (name, len(devices)) for d in found):
                return name
        return None

    driver.start(devices)
    name = until(coordinator, "the devices do not form one group", poll_s=0.5)
    return sorted(devices, key=lambda d: (d.name != name, d.status()["node"]["me"]))
