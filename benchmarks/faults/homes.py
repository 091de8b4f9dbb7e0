"""Three containers form a swarm with nobody at the keyboard, and an answer outlasts their cable.

Each container has Wi-Fi to a router and a cable to the others, both from the lab, and too little
memory for the model. They start together with a join token and the model's name in their
environment. The router serves a generated model as a stand-in hub, which counts the download.
With --full it serves the real Granite files, and the containers' memory limit sets their budget.
The logs of the containers are kept in .demo/homes.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any, Final

from huggingface_hub import snapshot_download

from lab.daemons import driver
from lab.daemons.driver import GRANITE, Failed, print_now
from lab.daemons.household import nobody_dies
from lab.daemons.hub_server import Hub, running_hub
from lab.daemons.lab_swarm import LabDevice, Transcript, transcribe
from lab.installing import image
from lab.models import small_moe
from lab.network import CABLE, WIFI, Adapter, Lab, Network, missing
from lab.network.networks import Traffic
from lab.sizes import sized
from lab.waiting import until

FOLDER: Final = driver.ROOT / ".demo" / "homes"
TOKEN_FILE: Final = "/run/secrets/token"
ROUTER: Final = "192.168.1.1"
MEMORY_MB: Final = 1400
"""A daemon gives at most three quarters of this to weights, and Granite has 1,390 MB."""
SMALL_BUDGET_MB: Final = 56
"""This holds about two thirds of the generated model."""
WATCHED_S: Final = 30.0
"""A cable stays out this long, which is longer than any timeout of the daemons."""
PATIENCE_S: Final = 1800.0
PROMPT: Final = "Explain in five sentences why the sky is blue."
TOKENS: Final = 200
PULL_AT_PIECE: Final = 20
PAUSE_AIM_S: Final = 2.0
DOWNLOADS_MAX: Final = 1.1
"""In sizes of the model: an import may read headers and a few tensors twice."""


class Container(LabDevice):
    """A daemon in a Podman container that has the network of a lab device."""

    id: str
    pid: int
    wifi: Adapter
    cable: Adapter

    @property
    def up(self) -> bool:
        return Path(f"/proc/{self.pid}").exists()

    @contextmanager
    def running(self, tag: str, environment: Sequence[str]) -> Iterator[None]:
        options = [
            *image.RESTRICTED,
            f"--volume={self.folder}/token:{TOKEN_FILE}:ro",
            f"--hostname={self.name}",
            f"--memory={MEMORY_MB * 1_000_000}",
            f"--network=ns:{self.lab.namespace(self.name)}",
            f"--volume={self.lab.class_net(self.name)}:/sys/class/net:ro",
            "--http-proxy=false",
            "--no-healthcheck",  # Podman schedules it with systemd
            *(f"--env={variable}" for variable in environment),
        ]
        with image.container(*options, image=tag) as self.id:
            try:
                self.pid = int(image.podman("inspect", "--format={{.State.Pid}}", self.id))
                self.socket = Path(f"/proc/{self.pid}/root/tmp/coeld.sock")
                yield
            finally:
                with (self.folder / f"{self.name}.log").open("wb") as log:
                    subprocess.run([*image.PODMAN, "logs", self.id], stdout=log, stderr=log)


def wire(lab: Lab, containers: Sequence[Container]) -> None:
    wifi, cable = Network(lab, WIFI), Network(lab, CABLE)
    router = wifi.attach("router", "wlan0", f"{ROUTER}/24")
    for each in containers:
        each.lab = lab
        each.wifi = wifi.attach(each.name, "wlan0", f"192.168.1.2{each.number}/24", gateway=ROUTER)
        each.cable = cable.attach(each.name, "eth0", f"10.0.0.{each.number}/24")
        wifi.link(router, each.wifi, loss=0)  # with loss, the download takes many minutes


def stock(hub: Hub, model: str) -> tuple[list[str], int]:
    """Gives the hub a model. Returns the variables that install it, and its weights' bytes."""
    if model == small_moe.NAME:
        hub.repositories[f"org/{model}"] = folder = FOLDER / model
        folder.mkdir(exist_ok=True)
        size = small_moe.write(folder / f"{model}.gguf").stat().st_size
        memory = (
            f"COELD_MEMORY_BUDGET_MB={SMALL_BUDGET_MB}",
            "COELD_MEMORY_NARROW=false",
            "COELD_MEMORY_OFFLOAD=false",
        )
        return [f"COELD_MODEL_INSTALL=hf:org/{model}", *memory], size
    entry = tomllib.loads((driver.ROOT / "models" / f"{GRANITE}.toml").read_text())
    repository, _, hub.commit = entry["source"].removeprefix("hf:").partition("@")
    files = snapshot_download(repository, revision=hub.commit, cache_dir=FOLDER / "hub")
    hub.repositories[repository] = Path(files)
    return [f"COELD_MODEL_INSTALL={model}"], int(entry["download_bytes"])


def wait_for(
    containers: Sequence[Container], what: str, true: Callable[[dict[str, Any]], object]
) -> None:
    """Waits until something is true of every container's status. Raises Failed."""

    def is_true() -> bool:
        if ended := [each.name for each in containers if not each.up]:
            raise Failed(f"{', '.join(ended)} ended before this was true: {what}")
        return all((status := each.status()) and true(status) for each in containers)

    began_s = time.monotonic()
    until(is_true, what, within_s=PATIENCE_S, poll_s=1)
    print_now(f"{time.monotonic() - began_s:5.0f} s later, {what}.")


def adapters(status: dict[str, Any]) -> list[str]:
    return [path["adapter"] for path in status["network"]["paths"] if path["address"]]


def wait_for_cable(containers: Sequence[Container]) -> None:
    def on_cable(status: dict[str, Any]) -> bool:
        return adapters(status) == ["eth0"] * (len(containers) - 1)

    wait_for(containers, "every path is on the cable", on_cable)
    wait_for(containers, "all are ready", lambda status: status["verdict"]["state"] == "ready")
    driver.drain(containers)


def form_swarm(containers: Sequence[Container]) -> None:
    def united(status: dict[str, Any]) -> bool:
        return [m["status"] for m in status["node"]["members"]].count("alive") == len(containers)

    wait_for(containers, "they are one swarm", united)
    wait_for(containers, "they serve the model", driver.covered)
    wait_for(containers, "each has a copy", lambda status: not status["weights"]["missing_blobs"])
    wait_for_cable(containers)
    driver.check_swarm([*containers])


@contextmanager
def counted(containers: Sequence[Container]) -> Iterator[dict[Adapter, Traffic]]:
    """Fills in and prints what has passed each adapter when the block ends."""
    before = {a: a.traffic() for each in containers for a in (each.cable, each.wifi)}
    passed: dict[Adapter, Traffic] = {}
    yield passed
    print_now(f"  {'bytes':16}{'received':>15}{'sent':>15}")
    for adapter, then in before.items():
        received, sent = passed[adapter] = adapter.traffic().since(then)
        print_now(f"  {adapter.device:10}{adapter.name:6}{received:15,}{sent:15,}")


def sent_bytes(passed: dict[Adapter, Traffic], name: str) -> int:
    return sum(traffic.sent_bytes for adapter, traffic in passed.items() if adapter.name == name)


def check_cable(passed: dict[Adapter, Traffic], what: str, times: int) -> None:
    """Raises Failed unless the containers sent so many times more over the cable than Wi-Fi."""
    if sent_bytes(passed, "eth0") <= times * sent_bytes(passed, "wlan0"):
        raise Failed(f"{what} did not take the cable")


def first_stage(containers: Sequence[Container]) -> Container:
    """A container that computes the first layers. Another may be only a standby."""
    nodes = [each.status()["node"] for each in containers]
    first = nodes[0]["routes"]["stages"][0]["devices"][0]
    return containers[[node["me"] for node in nodes].index(first)]


def answer(asked: Container, then: Callable[[int], None] = lambda _pieces: None) -> Transcript:
    transcript = transcribe(asked, PROMPT, TOKENS, then)
    if not transcript.reason:
        raise Failed(f"the answer broke off: {transcript.error}")
    return transcript


def answer_over_cable(containers: Sequence[Container]) -> Transcript:
    with counted(containers) as passed:
        transcript = answer(first_stage(containers))
    check_cable(passed, "the activations", times=4)
    return transcript


def pull_in_mid_answer(containers: Sequence[Container], text: str, silently: bool) -> float:
    """Asks a container that computes, and pulls its cable. Returns the longest pause."""
    asked = first_stage(containers)
    how = "goes silent" if silently else "is pulled"
    print_now(f"\nThe cable of {asked.name} {how} after {PULL_AT_PIECE} tokens:\n")
    with counted(containers) as passed:
        transcript = answer(
            asked, lambda n: asked.cable.pull(silently) if n == PULL_AT_PIECE else None
        )
    if transcript.text != text:
        raise Failed("the text differs from that of the undisturbed answer")
    if sum(passed[asked.wifi]) < sum(passed[asked.cable]):
        raise Failed("the rest of the answer did not take the Wi-Fi")
    print_now(f"The text is the same. The longest pause was {transcript.silence_s():.2f} s.")
    end_s = time.monotonic() + WATCHED_S
    while time.monotonic() < end_s:
        if answer(asked).text != text:
            raise Failed("a later answer over Wi-Fi differs")
    wait_for([asked], "its paths are on Wi-Fi", lambda status: set(adapters(status)) == {"wlan0"})
    moved = "from a cable to Wi-Fi"
    wait_for(containers, "all say so", lambda status: moved in status["verdict"]["summary"])
    asked.cable.plug()
    wait_for_cable(containers)
    if answer_over_cable(containers).text != text:
        raise Failed("the text differs when the cable is back")
    return transcript.silence_s()


def play(tag: str, model: str) -> None:
    FOLDER.mkdir(parents=True, exist_ok=True)
    containers = [Container(number, FOLDER, model=model) for number in (1, 2, 3)]
    with ExitStack() as stack:
        lab = stack.enter_context(Lab(["router", *(each.name for each in containers)]))
        wire(lab, containers)
        with lab.inside("router"):
            hub = stack.enter_context(running_hub(ROUTER))
        variables, model_bytes = stock(hub, model)
        once = "run", "--rm", "--network=none", *image.LIMITS, "--no-healthcheck", tag
        token = image.podman(*once, "invite", "--token", "--new-swarm")
        (FOLDER / "token").write_text(f"{token}\n")
        # Podman takes the value from this environment, so it is on no command line.
        os.environ["COELD_SWARM_TOKEN"] = token
        tokens = cycle(("COELD_SWARM_TOKEN", f"COELD_SWARM_TOKEN_FILE={TOKEN_FILE}"))
        variables.append(f"HF_ENDPOINT={hub.url}")
        print_now(f"Three containers start with a token and {', '.join(variables)}.")
        with counted(containers) as passed:
            for each in containers:
                stack.enter_context(each.running(tag, [next(tokens), *variables]))
            form_swarm(containers)
        print_now(f"The hub sent {hub.weight_bytes():,} bytes for a model of {model_bytes:,}.")
        if hub.weight_bytes() > DOWNLOADS_MAX * model_bytes:
            raise Failed("the model was downloaded more than once")
        check_cable(passed, "the weights", times=10)
        print_now(f"\n{image.podman('exec', containers[0].id, 'coeld', 'status')}\n\n> {PROMPT}\n")
        print_now((undisturbed := answer_over_cable(containers)).text)
        with nobody_dies(*containers):
            pauses_s = [
                pull_in_mid_answer(containers, undisturbed.text, silently)
                for silently in (False, True)
            ]
    print_now(
        f"\nLongest pause: {undisturbed.silence_s():.2f} s undisturbed, {pauses_s[0]:.2f} s with a "
        f"pulled cable, {pauses_s[1]:.2f} s with a silent one. The aim is {PAUSE_AIM_S:g} s."
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/homes", description=__doc__)
    parser.add_argument("--image", default="", help="use this image instead of building one")
    parser.add_argument("--full", action="store_true", default=sized(False, True))
    arguments = parser.parse_args()
    if reason := missing("ip", "podman") or (not arguments.image and image.missing()):
        print_now(f"This cannot run here: {reason}.")
        return 1
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the containers are removed
    try:
        play(arguments.image or image.build(), GRANITE if arguments.full else small_moe.NAME)
    except (Failed, subprocess.CalledProcessError) as exc:
        print_now(f"\nFailed: {exc}. The logs are in {FOLDER}.")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
