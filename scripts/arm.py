"""Follows the manual on a virtual Raspberry Pi 5, and compares its answers with this machine's.

After each step, the text and the log probabilities of an answer must be exactly those of a daemon
on this machine. The board has no network but a cable to this machine, so pip installs from a folder
of wheels, and the model is a GGUF file. An import from floats is compared with a tiny model only,
because the emulator needs over a minute to calibrate each layer of SmolLM2.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gguf import GGMLQuantizationType

from coeld.store.manifest import parse_manifest
from coeld.store.store import Store
from lab.daemons.agents import Daemon, running, serving
from lab.daemons.driver import COELD, MODEL
from lab.installing import virtual_pi
from lab.installing.machine import LOCK, ROOT, TRACES, download_wheels, next_wheel
from lab.installing.virtual_pi import HOST_ADDRESS, CommandFailed, VirtualPi
from lab.models.importing import import_file
from lab.models.tiny_gguf import write_tiny_llama
from lab.models.trained_files import write_smollm2
from lab.network import namespaces
from lab.waiting import until

FOLDER = ROOT / "build/arm"
QUESTION = "Why is the sky blue?"
REQUEST = {
    "model": MODEL,
    "messages": [{"role": "user", "content": QUESTION}],
    "max_tokens": 8,
    "temperature": 0,
    "logprobs": True,
    "top_logprobs": 5,
}
PIP_CONF = "[global]\nno-index = true\nfind-links = /wheels\n[install]\ncompile = false\n"
COMPILE = f"cp -rT /bytecode ~/.coeld/lib/python{virtual_pi.PYTHON}/site-packages"
"""Stands in for pip's compilation, which is very slow in emulation."""
NEXT_VERSION = "999.0"
SSD_STORE = "/mnt/ssd/coeld"
PART_MB = 103
"""This budget holds about two thirds of the model."""
DEADLINES = {
    "engine": {"call_deadline_ms": 60_000, "patience_s": 600.0},
    "swarm": {"heartbeat_ms": 3000, "silence_ms": 120_000, "suspicion_ms": 60_000},
}
WAIT_S = 1800.0
Status = dict[str, Any]


def manual(words: str) -> list[str]:
    """Returns the block of commands in docs/installing.md that first has these words."""
    blocks = re.findall(r"(?m)(?:^    .+\n)+", (ROOT / "docs/installing.md").read_text("utf-8"))
    return [line.strip() for line in next(b for b in blocks if words in b).splitlines()]


def expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise AssertionError(f"expected {wanted!r}, found {found!r}")


def prediction(completion: dict[str, Any]) -> tuple[str, Any]:
    (choice,) = completion["choices"]
    return choice["message"]["content"], choice["logprobs"]["content"]


def write_files(root: Path) -> None:
    """Writes what the board finds on its card, besides Debian."""
    download_wheels(root / "wheels", "aarch64", virtual_pi.PYTHON)
    (root / "wheels/next").mkdir()
    next_wheel(next(root.glob("wheels/coeld-*.whl")), root / "wheels/next", NEXT_VERSION, {})
    write_smollm2(root / "smollm2.gguf")
    write_tiny_llama(root / "floats.gguf", kind=GGMLQuantizationType.F16)
    for folder in "checkout/coeld", "etc":
        (root / folder).mkdir(parents=True)
    shutil.copy(LOCK, root / "checkout/coeld")
    (root / "etc/pip.conf").write_text(PIP_CONF)


class Check:
    """The steps, each of which leaves the board ready for the next. Some share one restart, because
    the emulator needs minutes to start the daemon."""

    def __init__(self, pi: VirtualPi, files: Path) -> None:
        store = Store(pi.folder / "store")
        self.float_import = import_file(store, files / "floats.gguf", "floats").hash
        import_file(store, files / "smollm2.gguf", MODEL)
        here = Daemon(pi.folder / "host", store.root, model={"name": MODEL})
        here.set(memory={"budget_mb": 0}, engine={"threads": 1})
        self.pi, self.here = pi, here
        with running(here):
            here.wait(serving)
            self.wanted = prediction(here.request("POST", "/v1/chat/completions", REQUEST)[1])

    def boot(self) -> None:
        self.pi.power_on()
        expect(self.pi.run("uname -m; getconf PAGESIZE").split(), ["aarch64", "16384"])
        expect(self.pi.run("cat /sys/devices/system/node/online"), f"0-{virtual_pi.NODES - 1}")
        expect("/dev/zram0" in self.pi.run("cat /proc/swaps"), True)
        expect("memory" in self.pi.run("cat /sys/fs/cgroup/cgroup.controllers"), False)

    def install(self) -> None:
        self._configure()
        self._install("/wheels/coeld-*.whl")

    def add_model(self) -> None:
        self.pi.run(f"sudo coeld model add /smollm2.gguf --name {MODEL}")
        self._compare()
        words = "--temperature=0", f"--max-tokens={REQUEST['max_tokens']}", QUESTION
        expect(self.pi.run(f"coeld ask {shlex.join(words)}"), self.wanted[0].strip())

    def import_floats(self) -> None:
        self.pi.run("coeld model add /floats.gguf --name floats --store ~/store")
        manifest = parse_manifest(self.pi.run("cat ~/store/models/floats.json"))
        expect(manifest.hash, self.float_import)

    def move_store(self) -> None:
        self.pi.run("echo 'LABEL=ssd /mnt/ssd ext4 defaults 0 2' | sudo tee -a /etc/fstab")
        self.pi.run("sudo systemctl daemon-reload; sudo mkdir /mnt/ssd; sudo mount /mnt/ssd")
        self._configure(device={"store_dir": SSD_STORE})
        for command in manual("mv -T"):
            self.pi.run(command)
        self._compare()
        expect(self._status()["agent"]["store_dir"], SSD_STORE)

    def upgrade_and_read_experts_from_disk(self) -> None:
        device, memory = self._status()["node"]["me"], {"budget_mb": PART_MB, "narrow": False}
        self._configure(device={"store_dir": SSD_STORE}, memory=memory)
        self._install("/wheels/next/coeld-*.whl")
        self._compare()
        status = self._status()
        expect((status["versions"]["coeld"], status["node"]["me"]), (NEXT_VERSION, device))
        expect(status["engine"]["stats"]["offload"]["read_bytes"] > 0, True)

    def reboot_and_share_each_layer(self) -> None:
        memory = {"budget_mb": PART_MB, "narrow": False, "offload": False}
        swarm = DEADLINES["swarm"] | {"spans": False}
        self._configure(device={"store_dir": SSD_STORE}, memory=memory, swarm=swarm)
        self.pi.reboot()
        expect(self.pi.run("systemctl is-active coeld"), "active")
        self.here.set(memory=memory, swarm=swarm, engine=DEADLINES["engine"])
        self.here.set(network={"mqtt_port": None})
        self.here.use_own_store()  # so that it fetches the weights from the board
        with running(self.here):
            self.here.wait()
            invite = COELD, "invite", "--json", "--socket", self.here.socket
            code = json.loads(subprocess.check_output(invite))["code"]
            self.pi.run(f"sudo coeld join {code} --at {HOST_ADDRESS}")
            self.here.wait(serving, WAIT_S)
            usage = self._compare()["usage"]["x_coeld"]
            expect(sorted(usage["devices"]), sorted([self.here.name, "raspberrypi"]))
            expect(usage["wire"]["token_rows"] > 0, True)

    def uninstall(self) -> None:
        self.pi.run("sudo coeld service remove --purge")
        expect(self.pi.run(f"sudo sh -c {shlex.quote(TRACES)}"), "")
        self.pi.run(f"sudo test -f {SSD_STORE}/models/{MODEL}.json")

    def _install(self, wheel: str) -> None:
        """The card has the manual's Debian packages already, but for the compiler."""
        _apt, pip, service = manual("pip install")
        self.pi.run(f"cd /checkout; {pip.removesuffix('.')}{wheel}")
        self.pi.run(COMPILE)
        self.pi.run(service)
        self.pi.log_out()  # the user has joined the group coeld

    def _configure(self, **sections: dict[str, Any]) -> None:
        lines = (
            f"{section}.{key} = {json.dumps(value)}\n"
            for section, values in (DEADLINES | sections).items()
            for key, value in values.items()
        )
        text = shlex.quote("".join(lines))
        self.pi.run(f"sudo mkdir -p /etc/coeld; echo {text} | sudo tee /etc/coeld/agent.toml")

    def _curl(self, path: str, *options: str) -> Any:
        """Asks as the user pi, whom the installation has allowed to."""
        curl = "curl", "-sS", "--fail-with-body", "--unix-socket", "/run/coeld/coeld.sock"
        return json.loads(self.pi.run(shlex.join([*curl, *options, f"http://localhost{path}"])))

    def _status(self) -> Status:
        return self._curl("/status")

    def _is_serving(self) -> bool:
        try:
            return serving(self._status())
        except CommandFailed:
            return False

    def _compare(self) -> dict[str, Any]:
        until(self._is_serving, within_s=WAIT_S, poll_s=virtual_pi.POLL_S)
        completion = self._curl("/v1/chat/completions", "--json", json.dumps(REQUEST))
        expect(prediction(completion), self.wanted)
        expect(self._status()["engine"]["restarts"], 0)
        expect(self.pi.run("systemctl show --value -p NRestarts coeld"), "0")
        return completion


STEPS: tuple[Callable[[Check], None], ...] = (
    Check.boot,
    Check.install,
    Check.add_model,
    Check.import_floats,
    Check.move_store,
    Check.upgrade_and_read_experts_from_disk,
    Check.reboot_and_share_each_layer,
    Check.uninstall,
)


def follow(check: Check) -> None:
    for step in STEPS:
        began_s = time.monotonic()
        print(f"{step.__name__.replace('_', ' ')} ... ", end="", flush=True)
        try:
            step(check)
        except AssertionError:
            print(f"failed. Disks and logs are in {FOLDER}.")
            (FOLDER / "journal").write_text(check.pi.run("sudo journalctl"))
            raise
        print(f"{time.monotonic() - began_s:.0f} s")


def main() -> None:
    if lacking := [
        package for name, package in virtual_pi.NEEDED.items() if not shutil.which(name)
    ]:
        sys.exit(f"Something is missing: apt install {' '.join(lacking)}")
    if os.geteuid():
        sys.exit("Only root can make a Debian root: sudo scripts/arm")
    os.umask(0o022)
    shutil.rmtree(FOLDER, ignore_errors=True)
    write_files(FOLDER / "files")
    pi = VirtualPi(FOLDER)
    pi.write_disks(FOLDER / "files")
    with namespaces.inside(namespaces.make()):
        try:
            follow(Check(pi, FOLDER / "files"))
        finally:
            pi.power_off()
    shutil.rmtree(FOLDER)
    print("The virtual Pi has answered like this machine after every step.")


if __name__ == "__main__":
    main()
