"""A laptop and some boards on one switch: clean Debian machines with sshd and avahi.

The switch is a bridge inside the laptop, and has no way out. What the boards would download from
apt and pip is put on their disks beforehand.
"""

import os
import re
import shutil
import subprocess
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from lab.daemons.driver import request
from lab.installing.machine import OBJECTS, ROOT, Machine, debian, download_wheels
from lab.waiting import until

USER = "anna"
PYTHONS = {"bookworm": "3.11", "trixie": "3.13"}
CERTIFICATES = "/usr/local/share/host-certificates.pem"
DOWNLOADING = dict.fromkeys(("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"), CERTIFICATES) | {
    name: value for name, value in os.environ.items() if name.startswith("HF_HUB_DISABLE_")
}
SETTLE_S = 300.0


def commands(page: str, heading: str) -> list[str]:
    """Returns the code blocks between a heading of a page in docs/ and the next heading."""
    _, section = re.split(rf"(?m)^#+ {re.escape(heading)}\n", (ROOT / "docs" / page).read_text())
    blocks = re.findall(r"(?m)(?:^    .*\n)+", section.partition("\n#")[0])
    return [textwrap.dedent(block) for block in blocks]


class Computer(Machine):
    """A machine with a name, an address, and a user who may use sudo."""

    def __init__(self, root: Path, name: str, number: int) -> None:
        super().__init__(root)
        self.name, self.address = name, f"192.168.1.{number}"
        self.mac = f"02:00:00:00:00:{number:02x}"
        for path, text in {
            "hostname": f"{name}\n",
            "hosts": f"{Path('/etc/hosts').read_text()}\n127.0.1.1 {name}\n",
            "pip.conf": "[global]\nno-index = true\nfind-links = /wheels\n",
            "apt/apt.conf.d/lab": 'Acquire::Retries "0";\n',
            "ssh/ssh_config.d/lab.conf": "StrictHostKeyChecking accept-new\nLogLevel ERROR\n",
            "sudo.env": f"{OBJECTS}\n",
            "sudoers.d/lab": f"{USER} ALL=(ALL) NOPASSWD: ALL\nDefaults env_file=/etc/sudo.env\n"
            f'Defaults env_keep += "{" ".join(DOWNLOADING)}"\n',
            "NetworkManager/conf.d/lab.conf": "[main]\ndns=none\n"
            "[keyfile]\nunmanaged-devices=except:interface-name:eth0\n",
        }.items():
            (root / "etc" / path).parent.mkdir(parents=True, exist_ok=True)
            (root / "etc" / path).write_text(text)
        shutil.copy("/etc/ssl/certs/ca-certificates.crt", root / CERTIFICATES[1:])

    def type(self, script: str, online: bool = False) -> str:
        """Runs `script` as the user, who must see no command fail. Returns its output."""
        variables = [f"{name}={value}" for name, value in DOWNLOADING.items()]
        script = f'cd; trap "exit 1" ERR; set -o pipefail\n{script}\n[ $? = 0 ] && echo finished'
        said = self.run("env", *variables, "bash", "-c", script, user=USER, online=online)
        assert said.endswith("finished"), f"{said}\n{self.run('journalctl', '-n30', '-ucoeld')}"
        return said.removesuffix("finished").strip()

    @property
    def socket(self) -> Path:
        """Returns the path of its daemon's local socket, as seen from outside."""
        return Path(f"/proc/{self._pid}/root/run/coeld/coeld.sock")

    def status(self) -> dict[str, Any]:
        return request(self.socket, "GET", "/status")

    def bring_up(self, adapter: str) -> None:
        self.run("ip", "address", "add", f"{self.address}/24", "dev", adapter)
        self.run("ip", "link", "set", adapter, "address", self.mac, "up")


class Lan:
    def __init__(self, laptop: Computer, boards: Sequence[Computer], adapter: str) -> None:
        self.laptop, self.boards, self._adapter = laptop, boards, adapter

    def power_on(self, board: Computer) -> None:
        board.boot()
        board.connect(self.laptop, self._adapter, board.name)
        self.laptop.run("ip", "link", "set", board.name, "master", "switch", "up")
        board.bring_up(self._adapter)
        until(
            lambda: self.resolve(f"{board.name}.local") == board.address,
            within_s=SETTLE_S,
            poll_s=1,
        )

    def cut_power(self, board: Computer) -> None:
        """The cable goes first, so that no other machine sees a connection close."""
        self.laptop.run("ip", "link", "delete", board.name)
        board.stop(abruptly=True)

    def resolve(self, name: str) -> str:
        """Returns the address that the laptop's programs get for a name, or ""."""
        return self.laptop.run("getent", "ahostsv4", name).partition(" ")[0]

    def deploy(self, *options: str, fails: bool = False) -> str:
        """Runs scripts/deploy for all boards, and returns its output."""
        words = " ".join([*options, *(f"{board.name}.local" for board in self.boards)])
        said = self.laptop.type(f"{'! ' * fails}/checkout/scripts/deploy {words}")
        print(said)
        return said

    def wait_until_ready(self) -> None:
        def is_ready(board: Computer) -> bool:
            return board.status()["verdict"]["state"] == "ready"

        until(lambda: all(map(is_ready, self.boards)), within_s=SETTLE_S, poll_s=1)


@contextmanager
def lan(
    folder: Path,
    count: int,
    suite: str = "bookworm",
    tools: str = "sshd",
    adapter: str = "eth0",
    packages: str = "python3-venv",
    release: Path | None = None,
) -> Iterator[Lan]:
    """Boots a laptop that has this checkout, and the boards pi1, pi2 and so on, where apt can
    install `packages`. pip also finds the pinned dependencies of the earlier wheel `release`."""
    download_wheels(folder / "wheels", python=PYTHONS[suite])
    if release:
        download_wheels(folder / "wheels", python=PYTHONS[suite], release=release)
        (folder / "wheels" / release.name).unlink()  # only its dependencies are wanted
    with ExitStack() as stack:
        computers = []
        for number, name in enumerate(["laptop", *(f"pi{n + 1}" for n in range(count))], 10):
            (folder / name).mkdir()
            stack.callback(shutil.rmtree, folder / name)
            computer = Computer(debian(suite, folder / name, tools), name, number)
            shutil.copytree(folder / "wheels", computer.root / "wheels", copy_function=os.link)
            stack.callback(computer.stop)
            computers.append(computer)
        network = Lan(computers[0], computers[1:], adapter)
        key = _set_up_laptop(network.laptop)
        for board in network.boards:
            network.power_on(board)
            board.run("useradd", "--create-home", USER)
            board.type(f"mkdir -m 700 .ssh; echo '{key}' >.ssh/authorized_keys")
            download = f"sudo apt-get install -yd --no-install-recommends {packages}"
            board.type(f"sudo apt-get update && {download}", online=True)
        yield network


def _set_up_laptop(laptop: Computer) -> str:
    """Returns its user's public SSH key."""
    checkout = laptop.root / "checkout"
    subprocess.run(["git", "clone", "-q", "--depth=1", ROOT.as_uri(), checkout], check=True)
    shutil.copytree(ROOT / "scripts", checkout / "scripts", dirs_exist_ok=True)
    laptop.boot()
    laptop.run("ip", "link", "add", "switch", "type", "bridge", "mcast_snooping", "0")
    laptop.bring_up("switch")
    laptop.run("useradd", "--create-home", USER)
    laptop.run("chown", "-R", f"{USER}:", "/checkout")
    return laptop.type("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat .ssh/*.pub")
