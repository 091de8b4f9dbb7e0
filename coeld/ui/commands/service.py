"""`coeld service` installs the systemd service, which starts with the machine and restarts on exit.

The Debian package brings the same units and needs this command only to apply `device.store_dir`
and `engine.gpu`.
"""

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
from importlib import resources
from pathlib import Path
from typing import Final

import coeld
from coeld.errors import StartError
from coeld.host import sandbox
from coeld.host.places import SERVICE_SOCKET
from coeld.host.processes import without_secrets
from coeld.settings.config import SYSTEM_VARIABLES, Config, load_system
from coeld.settings.environment import with_variable
from coeld.store.store import SERVICE_STATE, free_bytes
from coeld.ui.service import gpu_packages, launcher
from coeld.units import size_text

UNITS: Final = Path("/etc/systemd/system")
PACKAGED: Final = Path("/usr/lib/systemd/system/coeld.service")
NAMES: Final = ("coeld.socket", "coeld.service")
GROUP: Final = UNITS / "coeld.socket.d/group.conf"
COMPLETION: Final = Path("/usr/local/share/bash-completion/completions/coeld")
STORE: Final = UNITS / "coeld.service.d/coeld-store.conf"
GPU: Final = STORE.with_name("coeld-gpu.conf")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    install = commands.add_parser(
        "install", help="install and start it; repeat after an upgrade or a new store_dir"
    )
    install.add_argument(
        "--gpu",
        choices=("auto", "on", "off"),
        help="set engine.gpu for the service, and install the packages that it needs",
    )
    install.set_defaults(run=_install)
    remove = commands.add_parser("remove", help="stop and uninstall it")
    remove.add_argument(
        "--purge", action="store_true", help="also delete its models, identity, settings and user"
    )
    remove.set_defaults(run=_remove)


def _install(arguments: argparse.Namespace) -> None:
    _check("install")
    os.umask(0o022)  # the service's user must be able to read what is installed
    if arguments.gpu:
        if arguments.gpu != "off":
            gpu_packages.install()
        _set_variable("COELD_ENGINE_GPU", arguments.gpu)
    config = load_system({})  # the service does not get the variables of this command
    _run("systemd-sysusers", str(resources.files("coeld") / "systemd/coeld.conf"))
    _install_gpu(config)
    _install_store(config)
    if not PACKAGED.exists():
        _install_files()
    _run("systemctl", "daemon-reload")
    _run("systemctl", "enable", "--quiet", *NAMES)
    _try("systemctl", "reset-failed", *NAMES)
    _run("systemctl", "restart", *NAMES)
    print("coeld runs, and starts with this machine. Install a model, if it has none:")
    print("sudo coeld model add granite-3.1-1b-a400m")


def _set_variable(name: str, value: str) -> None:
    """Set a variable in the service's environment file, and keep its other lines."""
    SYSTEM_VARIABLES.parent.mkdir(exist_ok=True)
    SYSTEM_VARIABLES.touch(0o600)
    SYSTEM_VARIABLES.write_bytes(with_variable(SYSTEM_VARIABLES, name, value))


def _install_gpu(config: Config) -> None:
    GPU.unlink(missing_ok=True)
    if config.engine.gpu != "off":
        try:
            gpu_packages.install()
        except StartError as exc:  # the service still works, on the CPU
            print(f"coeld: {exc}", file=sys.stderr)
        GPU.parent.mkdir(exist_ok=True)
        GPU.write_text(sandbox.gpu_drop_in(), "utf-8")
        print("The service may use the GPU.")


def _install_store(config: Config) -> None:
    store = sandbox.external_store(config.device.store_dir)
    if store is None:
        _remove_store_drop_in()
        sandbox.reclaim_state()
        return
    drop_in = sandbox.store_drop_in(store)
    sandbox.prepare_store(store)
    STORE.parent.mkdir(exist_ok=True)
    STORE.write_text(drop_in, "utf-8")
    print(f"Models are stored in {store} ({size_text(free_bytes(store))} free).")


def _remove_store_drop_in() -> None:
    STORE.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # missing, or it holds the administrator's own drop-ins
        STORE.parent.rmdir()


def _install_files() -> None:
    files = resources.files("coeld")
    for name in NAMES:
        (UNITS / name).write_text(_adapt_unit((files / "systemd" / name).read_text()))
    for source, target in (("systemd/group.conf", GROUP), ("ui/completion.bash", COMPLETION)):
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text((files / source).read_text())
    launcher.install()
    if user := os.environ.get("SUDO_USER"):
        _run("usermod", "-aG", "coeld", user)
        print(f"{user} can use it after the next login; until then: sudo coeld ask …")


def _remove(arguments: argparse.Namespace) -> None:
    _check("remove")
    if installed := [name for name in NAMES if (UNITS / name).exists()]:
        _run("systemctl", "disable", "--quiet", "--now", *installed)
    for path in (*(UNITS / name for name in NAMES), COMPLETION, GPU):
        path.unlink(missing_ok=True)
    external = STORE.exists()
    _remove_store_drop_in()
    for folder in (GROUP.parent, SERVICE_SOCKET.parent):
        shutil.rmtree(folder, ignore_errors=True)
    launcher.remove()
    _run("systemctl", "daemon-reload")
    if arguments.purge:
        _purge()
        kept = " but the models in device.store_dir" if external else ""
        print(f"The service is gone, with all its data{kept}.")
        print("The program stays, and so does each user's chat history in ~/.local/state/coeld.")
    else:
        print("The service is gone. Its models, identity and settings stay; --purge deletes them.")


def _purge() -> None:
    if SERVICE_STATE.is_symlink():
        SERVICE_STATE.unlink()
    for folder in (SERVICE_STATE, "/var/lib/private/coeld", "/etc/coeld", launcher.LAUNCHER.parent):
        shutil.rmtree(folder, ignore_errors=True)
    for command in ("userdel", "groupdel"):  # a group with members outlasts its user
        _try(command, "coeld")


def _check(verb: str) -> None:
    """Raises StartError where this cannot work."""
    if PACKAGED.exists() and verb == "remove":
        raise StartError(
            "this machine has coeld's Debian package, which brings the service: use systemctl and "
            "apt instead."
        )
    if not Path("/run/systemd/system").is_dir():
        raise StartError(
            "this machine is not run by systemd. Have whatever starts its services run `coeld up`."
        )
    if os.geteuid():
        program = shutil.which(sys.argv[0]) or "coeld"
        raise StartError(f"this needs root: sudo {program} service {verb}")


def _adapt_unit(unit: str) -> str:
    """Adapts a unit to where coeld is installed. Of the home folders, the service sees only
    that."""
    folders = Path(sys.prefix), Path(sys.base_prefix), Path(coeld.__file__).parents[1]
    if binds := sandbox.home_binds(Path(sys.executable), folders):
        unit = unit.replace("ProtectHome=yes", f"ProtectHome=tmpfs\nBindReadOnlyPaths={binds}")
    if "MemoryDenyWriteExecute=yes" in unit and sandbox.needs_executable_stack():
        unit = unit.replace("MemoryDenyWriteExecute=yes", "MemoryDenyWriteExecute=no")
        print("MemoryDenyWriteExecute is off: this Python build cannot start threads with it.")
    return unit.replace("/usr/bin/env coeld up", f"{launcher.LAUNCHER} up")


def _try(*command: str) -> None:
    """Runs a command whose failure does not matter."""
    subprocess.run(command, env=without_secrets(), capture_output=True, check=False)


def _run(*command: str) -> None:
    """Runs a command, which prints its own errors. Raises StartError if it fails."""
    if subprocess.run(command, env=without_secrets(), check=False).returncode:
        raise StartError(f"`{' '.join(command)}` failed. See the log: journalctl -u coeld")
