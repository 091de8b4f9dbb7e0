"""The Debian package, then the wheel, on a machine of its own: who may ask, and what it survives.

The tests of a machine follow each other: each leaves the service running for the next.
"""

import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.installing.machine import (
    TRACES,
    Machine,
    debian,
    download_wheels,
    impossible,
    package,
)
from lab.sizes import sized
from lab.waiting import until
from tests.harness.service import SERVED_S, ask, shown

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(impossible()), reason=impossible() or "never"),
]
SUITES = sized(["bookworm"], ["bookworm", "trixie"])
STATE = "/var/lib/private/coeld"


@pytest.fixture(scope="module", params=SUITES)
def machine(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, tiny_gguf: Path
) -> Iterator[Machine]:
    machine = Machine(debian(request.param, tmp_path_factory.mktemp("machine")))
    shutil.copy(tiny_gguf, machine.root / "tiny.gguf")
    shutil.copy(package(), machine.root / "coeld.deb")
    machine.boot()
    machine.run("useradd", "--create-home", "anna")
    yield machine
    machine.stop()


@pytest.fixture(scope="module")
def answer(machine: Machine) -> str:
    """What a member of the group hears after the installation."""
    out = machine.run("env", "SUDO_USER=anna", "dpkg", "-i", "/coeld.deb")
    assert "anna may ask" in out, out
    assert (
        "permission denied"
        in machine.run("coeld", "model", "add", "/tiny.gguf", user="anna").lower()
    )
    assert "in /var/lib/coeld/store" in machine.run("coeld", "model", "add", "/tiny.gguf")
    return ask(machine)


def test_a_member_of_the_group_asks_and_doctor_is_content(machine: Machine, answer: str) -> None:
    assert ask(machine) == answer
    assert "\n-- " not in machine.run("coeld", "doctor")
    said = machine.run("coeld", "doctor", user="anna")
    assert "ok swarm" in said, said
    assert "\n-- " not in said
    assert "tiny " in machine.run("coeld", "model", "list")


def test_killed_processes_come_back(machine: Machine, answer: str) -> None:
    machine.run("pkill", "-KILL", "-f", "coeld.engine")
    assert ask(machine) == answer
    machine.run("systemctl", "kill", "--kill-who=main", "--signal=KILL", "coeld.service")
    assert ask(machine) == answer


def test_an_agent_that_hangs_is_started_again(machine: Machine, answer: str) -> None:
    process = machine.run("systemctl", "show", "-p", "MainPID", "coeld.service")
    machine.run("systemctl", "kill", "--kill-who=main", "--signal=STOP", "coeld.service")
    show = ("systemctl", "show", "-p", "MainPID", "coeld.service")
    until(lambda: machine.run(*show) not in (process, "MainPID=0"), within_s=3 * SERVED_S, poll_s=1)
    assert ask(machine) == answer


def test_a_reload_takes_the_new_configuration_unless_it_is_wrong(
    machine: Machine, answer: str
) -> None:
    def reloaded(settings: str) -> str:
        (machine.root / "etc/coeld").mkdir(exist_ok=True)
        (machine.root / "etc/coeld/agent.toml").write_text(settings)
        machine.run("systemctl", "reload", "coeld.service")
        return machine.run("journalctl", "-u", "coeld.service", "-n", "5")

    process = machine.run("systemctl", "show", "-p", "MainPID", "coeld.service")
    until(
        lambda: "the old configuration stays" in reloaded("[device]\nnme = 'attic'"),
        within_s=20,
        poll_s=1,
    )
    reloaded("[device]\nname = 'attic'")
    until(lambda: "attic" in machine.run("coeld", "status", "--json"), poll_s=1)
    assert ask(machine) == answer
    assert machine.run("systemctl", "show", "-p", "MainPID", "coeld.service") == process


def test_over_tcp_only_root_and_the_group_need_no_key(machine: Machine, answer: str) -> None:
    def status(user: str) -> str:
        program = (
            "from http.client import HTTPConnection\n"
            "(link := HTTPConnection('127.0.0.1', 8000)).request('GET', '/v1/models')\n"
            "print(link.getresponse().status)"
        )
        return machine.run("python3", "-c", program, user=user)

    (machine.root / "etc/coeld").mkdir(exist_ok=True)
    with (machine.root / "etc/coeld/agent.toml").open("a") as settings:
        settings.write("\n[api]\ntcp_port = 8000\n")
    machine.run("systemctl", "restart", "coeld.service")
    machine.run("useradd", "bert")
    assert [*map(status, ("root", "anna", "bert"))] == ["200", "200", "401"]
    machine.run("usermod", "-aG", "coeld", "bert")
    assert status("bert") == "200"
    machine.run("userdel", "bert")


def test_with_a_full_disk_it_serves_on_and_starts_again(machine: Machine, answer: str) -> None:
    machine.run("systemctl", "stop", "coeld.service", "coeld.socket")
    machine.run("mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", "/mnt")
    machine.run("cp", "-a", f"{STATE}/.", "/mnt")
    machine.run("mount", "--bind", "/mnt", STATE)
    machine.run("systemctl", "start", "coeld.socket", "coeld.service")
    assert "No space left" in machine.run("dd", "if=/dev/zero", f"of={STATE}/rubbish", "bs=4k")
    assert ask(machine) == answer
    machine.run("systemctl", "restart", "coeld.service")
    assert ask(machine) == answer
    machine.run("systemctl", "stop", "coeld.service", "coeld.socket")
    machine.run("umount", STATE, "/mnt")
    machine.run("systemctl", "start", "coeld.socket", "coeld.service")


def test_the_service_goes_on_when_it_founds_a_swarm(machine: Machine, answer: str) -> None:
    process = shown(machine, "MainPID")
    assert "coeld join" in machine.run("coeld", "invite", user="anna")
    until(lambda: '"encrypted": true' in machine.run("coeld", "status", "--json"), poll_s=1)
    assert ask(machine) == answer
    assert (shown(machine, "MainPID"), shown(machine, "ActiveState")) == (process, "active")


def test_it_starts_with_the_machine(machine: Machine, answer: str) -> None:
    machine.stop()
    machine.boot()
    assert shown(machine, "ActiveState") == "active"
    assert ask(machine) == answer


def test_a_port_that_is_taken_is_tried_until_it_is_free(machine: Machine, answer: str) -> None:
    machine.run("systemctl", "stop", "coeld.service")
    machine.run("systemd-run", "--unit=other", "--socket-property=ListenStream=1884", "true")
    machine.run("systemctl", "start", "coeld.service")
    until(lambda: int(shown(machine, "NRestarts")) > 6, within_s=3 * SERVED_S, poll_s=1)
    log = machine.run("journalctl", "-b", "-u", "coeld.service")
    assert log.count("Another program may use that port") > 5, log
    assert "journalctl -u coeld" in machine.run("coeld", "doctor")
    machine.run("coeld", "doctor", "--report", "/root/report.md")
    recent_log = machine.run("cat", "/root/report.md").partition("## Recent log")[2]
    assert "Another program may use that port" in recent_log
    machine.run("systemctl", "stop", "other.socket")
    until(lambda: shown(machine, "ActiveState") == "active", poll_s=1)
    assert ask(machine) == answer


def test_after_an_upgrade_the_same_device_answers_within_seconds(
    machine: Machine, answer: str
) -> None:
    def me() -> str:
        return json.loads(machine.run("coeld", "status", "--json"))["node"]["me"]

    newer = """dpkg-deb -R /coeld.deb /next && sed -i '/^Version/s/$/+1/' /next/DEBIAN/control &&
        dpkg-deb -Znone -b /next /next.deb && rm -r /next"""
    machine.run("sh", "-c", newer)
    device, process = me(), shown(machine, "MainPID")
    assert "+1) over (" in machine.run("dpkg", "-i", "/next.deb")
    assert ask(machine) == answer
    stopped_s = int(shown(machine, "ActiveExitTimestampMonotonic")) / 1e6
    print(f"answered {time.monotonic() - stopped_s:.1f} s after the old one was stopped")
    assert me() == device
    assert shown(machine, "MainPID") != process


def test_one_command_turns_the_gpu_on_or_off_without_a_network(
    machine: Machine, answer: str
) -> None:
    for setting, hides_devices in ("auto", "no"), ("off", "yes"):
        assert "coeld runs" in machine.run("coeld", "service", "install", "--gpu", setting)
        assert machine.run("cat", "/etc/coeld/agent.env") == f"COELD_ENGINE_GPU={setting}"
        assert shown(machine, "PrivateDevices") == hides_devices
        assert ask(machine) == answer


def test_installed_models_move_to_another_disk_and_back(machine: Machine, answer: str) -> None:
    usual, moved = "/var/lib/coeld/store", "/mnt/moved"
    for source, target, setting in (usual, moved, moved), (moved, usual, ""):
        (machine.root / "etc/coeld/agent.toml").write_text(f"device.store_dir = '{setting}'")
        machine.run("systemctl", "stop", "coeld.socket", "coeld")
        assert machine.run("mv", "-T", source, target) == ""
        assert "coeld runs" in machine.run("coeld", "service", "install")
        assert shown(machine, "ReadWritePaths") == setting
        assert ask(machine) == answer


def test_a_store_on_another_disk_is_mounted_first_and_filled_from_another_device(
    machine: Machine, answer: str
) -> None:
    store = "/mnt/ssd/my 100% store"
    (machine.root / "etc/coeld").mkdir(exist_ok=True)
    (machine.root / "etc/fstab").write_text("/disk /mnt/ssd none bind,noauto 0 0\n")
    machine.run("sh", "-c", "mkdir -p /disk/photos /mnt/ssd && mount /mnt/ssd")

    def configure(folder: str) -> None:
        (machine.root / "etc/coeld/agent.toml").write_text(f"device.store_dir = '{folder}'")

    for wrong, says in {"/mnt/ssd": "such as 'photos'", "/mnt/sdd/x": "is mounted"}.items():
        configure(wrong)
        assert says in machine.run("coeld", "service", "install")
    configure(store)
    machine.run("systemctl", "restart", "coeld.service")
    assert "sudo coeld service install" in machine.run("coeld", "doctor")
    assert f"stored in {store}" in machine.run("coeld", "service", "install")
    assert f"in {store}" in machine.run("coeld", "model", "add", "/tiny.gguf")
    assert machine.run("find", store, "-not", "-user", "coeld") == ""
    machine.stop()
    shutil.copytree(machine.root / "disk" / Path(store).name, machine.root / "peer/store")
    for blob in machine.root.glob("disk/*/blobs/*"):
        blob.unlink()
    machine.boot()
    start_peer(machine)
    until(lambda: "has loaded tiny" in machine.run("coeld", "doctor"), poll_s=1)
    assert ask(machine) == answer
    assert [*machine.root.glob("disk/*/blobs/*")]
    machine.run("systemctl", "stop", "peer")
    machine.run("chmod", "700", "/home/anna")
    for hidden in "/home/anna/models", "/var/tmp/models":
        configure(hidden)
        assert "coeld runs" in machine.run("coeld", "service", "install")
        assert '"blocked": false' in machine.run("coeld", "status", "--json")


def start_peer(machine: Machine) -> None:
    """A second device in the service's swarm, with the models of /peer/store."""
    (machine.root / "peer/agent.toml").write_text("""
        device = { state_dir = "/peer", store_dir = "/peer/store" }
        network.mqtt_port = 0
        swarm.neighbours = ["127.0.0.1:1884"]""")
    machine.run("cp", f"{STATE}/swarm.json", "/peer")
    machine.run("systemd-run", "--unit=peer", "coeld", "up", "--config=/peer/agent.toml")


def test_a_purge_leaves_nothing(machine: Machine, answer: str) -> None:
    machine.run("dpkg", "--remove", "coeld")
    assert "tiny.json" in machine.run("ls", f"{STATE}/store/models")
    machine.run("dpkg", "--purge", "coeld")
    assert machine.run("sh", "-c", TRACES) == ""


def test_a_wheel_in_a_private_home_becomes_a_service_and_goes_again(
    machine: Machine, answer: str
) -> None:
    machine.run("dpkg", "--purge", "coeld")
    python = machine.run("python3", "-c", "import sys; print('%d.%d' % sys.version_info[:2])")
    download_wheels(machine.root / "wheels", python=python)
    install = """chmod 700 ~ && python3 -m venv ~/coeld &&
        ~/coeld/bin/pip install --quiet --no-index --find-links /wheels coeld"""
    assert machine.run("sh", "-c", install, user="anna") == ""
    service = "/home/anna/coeld/bin/coeld", "service"
    assert "sudo /home/anna" in machine.run(*service, "install", user="anna")
    for _ in range(2):  # as after an upgrade
        said = machine.run("env", "SUDO_USER=anna", *service, "install")
        assert "coeld runs" in said, said + machine.run("journalctl", "-n", "20")
    assert "in /var/lib/coeld/store" in machine.run("coeld", "model", "add", "/tiny.gguf")
    assert ask(machine) == answer
    machine.run(*service, "remove")
    assert "tiny.json" in machine.run("ls", f"{STATE}/store/models")
    assert "The service is gone, with all its data." in machine.run(*service, "remove", "--purge")
    assert machine.run("sh", "-c", TRACES) == ""
