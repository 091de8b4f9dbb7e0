"""A Raspberry Pi 5 under QEMU: Debian 13 with pages of 16 kB, set up like Raspberry Pi OS.

It boots from a throttled card, has a second disk, and is reached by SSH over a cable that ends in
the caller's network namespace.
"""

import lzma
import os
import platform
import re
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path
from zipfile import ZipFile

from lab.installing.machine import bootstrapped, debian
from lab.waiting import until

NEEDED = {
    "mmdebstrap": "mmdebstrap",
    "qemu-system-aarch64": "qemu-system-arm",
    "depmod": "kmod",
    "cpio": "cpio",
    "mkfs.ext4": "e2fsprogs",
    "ssh": "openssh-client",
    "ip": "iproute2",
}
"""Programs, and their packages."""
SUITE, PYTHON = "trixie", "3.13"
BOOT_PACKAGES = "linux-image-arm64-16k", "busybox-static"
BOOT_MODULES = "crc32c_generic", "ext4", "virtio_pci", "virtio_blk", "virtio_net"
UNUSED_UNITS = (
    *("getty.target", "systemd-logind", "systemd-binfmt", "systemd-journal-catalog-update"),
    *("timers.target", "systemd-networkd-wait-online"),
)
"""coeld needs none of these, and each costs the emulator seconds."""
INIT = """#!/busybox sh
for module in /*.ko; do /busybox insmod "$module"; done
/busybox mount -t devtmpfs none /dev
/busybox mount -t ext4 /dev/vda /card
exec /busybox switch_root /card /sbin/init
"""
KERNEL_ARGUMENTS = (
    "cgroup_disable=memory numa=fake=8 numa_policy=interleave coherent_pool=1M "
    "console=ttyAMA0 net.ifnames=0 systemd.show_status=no "
    "mitigations=off nokaslr norandmaps rodata=off init_on_alloc=0 cryptomgr.notests audit=0"
)
"""The first line is what a Pi 5's firmware adds. The last saves the emulator time: with page table
isolation it empties its TLB at every system call, and with random addresses it translates the same
library again for every process."""
NODES, NODE_MB = 8, 512
"""Debian's kernel ignores `numa=fake`, so QEMU divides the memory into nodes."""
CARD = "throttling.bps-read=90000000,throttling.bps-write=20000000,throttling.iops-write=500"
"""An SD card of class A1 in a Pi 5."""
ADDRESS, HOST_ADDRESS = "10.77.0.2", "10.77.0.1"
FILES = {
    "etc/hostname": "raspberrypi\n",
    "etc/hosts": "127.0.0.1 localhost\n127.0.1.1 raspberrypi\n",
    "etc/fstab": "/dev/vda / ext4 defaults,noatime 0 0\n",
    "etc/systemd/journald.conf.d/volatile.conf": "[Journal]\nStorage=volatile\n",
    "etc/systemd/system.conf.d/slow.conf": (
        "[Manager]\nDefaultTimeoutStartSec=900\nDefaultDeviceTimeoutSec=900\n"
    ),
    "etc/systemd/network/cable.network": f"[Match]\nName=eth0\n[Network]\nAddress={ADDRESS}/24\n",
    "etc/sudoers.d/pi": "pi ALL=(ALL) NOPASSWD: ALL\n",
    "etc/ssh/sshd_config.d/key.conf": "AuthorizedKeysFile /etc/ssh/key.pub\nLoginGraceTime 0\n",
}
BOOT_S = 1800.0
COMMAND_S = 3600.0
POLL_S = 5.0
"""Each poll costs the board about a second of processor time."""


class CommandFailed(AssertionError):
    """A command on the board has ended with an error."""


def make_root(folder: Path, wheels: Path) -> Path:
    """Returns a new Debian root for Arm, with the bytecode of these wheels in /bytecode.

    Emulation would take a quarter of an hour for this. So the packages are set up, and the bytecode
    is compiled, by this machine's build of Debian, whose programs are then replaced by Arm's.
    """
    root = debian(SUITE, folder, "pi")
    _run("chroot", root, "useradd", "--create-home", "--shell=/bin/bash", "pi")
    _run("chroot", root, "systemctl", "--quiet", "enable", "systemd-networkd")
    _run("chroot", root, "systemctl", "--quiet", "mask", *UNUSED_UNITS)
    for wheel in wheels.glob("*.whl"):
        with ZipFile(wheel) as archive:
            names = (name for name in archive.namelist() if "/tests/" not in name)
            archive.extractall(root / "bytecode", [name for name in names if name.endswith(".py")])
    compileall = "python3", "-m", "compileall", "-qq", "-j0", "--invalidation-mode=checked-hash"
    _run("chroot", root, *compileall, "/bytecode")
    _run("find", root / "bytecode", "-name", "*.py", "-delete")
    query = "chroot", root, "dpkg-query", "--show", "--showformat=${Package} "
    packages = ",".join([*subprocess.check_output(query, text=True).split(), *BOOT_PACKAGES])
    arm = bootstrapped(SUITE, "--variant=extract", "--architectures=arm64", f"--include={packages}")
    shutil.rmtree(root / f"usr/lib/{platform.machine()}-linux-gnu")
    (root / "etc/ld.so.cache").unlink()
    _run("tar", "-xf", arm, "-C", root, "./usr", "./boot")
    _run("depmod", "--basedir", root, _kernel_version(root))
    return root


def _kernel_version(root: Path) -> str:
    return next(root.glob("usr/lib/modules/*")).name


def _write_initramfs(root: Path, target: Path) -> None:
    """Debian's kernel needs modules to mount the card."""
    modprobe = "modprobe", "--all", "--show-depends", "--dirname", root, "--set-version"
    needed = subprocess.check_output([*modprobe, _kernel_version(root), *BOOT_MODULES], text=True)
    with tempfile.TemporaryDirectory() as folder:
        for number, module in enumerate(dict.fromkeys(re.findall(r"insmod (.+\.xz)", needed))):
            Path(folder, f"{number:02}.ko").write_bytes(lzma.decompress(Path(module).read_bytes()))
        for name in "dev", "card":
            Path(folder, name).mkdir()
        shutil.copy(root / "usr/bin/busybox", folder)
        Path(folder, "init").write_text(INIT)
        Path(folder, "init").chmod(0o755)
        names = "\n".join(path.name for path in Path(folder).iterdir()).encode()
        cpio = "cpio", "--create", "--quiet", "--format=newc"
        target.write_bytes(subprocess.check_output(cpio, cwd=folder, input=names))


class VirtualPi:
    """One board, with its disks and console log in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._process: subprocess.Popen[bytes] | None = None

    def write_disks(self, files: Path) -> None:
        """Makes an empty second disk, and a card with Debian and the contents of `files`."""
        root = make_root(self.folder, files / "wheels")
        _run("cp", "-rT", files, root)
        _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.folder / "key")
        shutil.copy(self.folder / "key.pub", root / "etc/ssh")
        for name, text in FILES.items():
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_text(text)
        shutil.copy(root / f"boot/vmlinuz-{_kernel_version(root)}", self.folder / "vmlinuz")
        _write_initramfs(root, self.folder / "initrd.img")
        _run("mkfs.ext4", "-q", "-d", root, self.folder / "card", "8G")
        _run("mkfs.ext4", "-q", "-L", "ssd", self.folder / "ssd", "8G")
        shutil.rmtree(root)

    def power_on(self) -> None:
        _run("ip", "tuntap", "add", "cable", "mode", "tap")
        _run("ip", "address", "add", f"{HOST_ADDRESS}/24", "dev", "cable")
        _run("ip", "link", "set", "cable", "up")
        cores = min(4, len(os.sched_getaffinity(0)))
        nodes = " ".join(
            f"-object memory-backend-ram,id=m{node},size={NODE_MB}M -numa node,memdev=m{node}"
            + ("" if node else f",cpus=0-{cores - 1}")
            for node in range(NODES)
        )
        command = shlex.split(
            f"""qemu-system-aarch64 -machine virt -cpu cortex-a76 -smp {cores}
            -m {NODES * NODE_MB} {nodes}
            -nodefaults -display none -serial file:console
            -kernel vmlinuz -initrd initrd.img -append '{KERNEL_ARGUMENTS}'
            -drive if=virtio,format=raw,file=card,{CARD} -drive if=virtio,format=raw,file=ssd
            -netdev tap,id=cable,ifname=cable,script=no,downscript=no
            -device virtio-net-pci,netdev=cable,romfile= -device virtio-rng-pci"""
        )
        self._process = subprocess.Popen(command, cwd=self.folder, stdin=subprocess.DEVNULL)
        self._wait_for_boot("")

    def reboot(self) -> None:
        before = self._boot_id()
        self._ssh("sudo reboot")
        self.log_out()
        self._wait_for_boot(before)

    def log_out(self) -> None:
        """Commands share one login until then, because each login takes the board seconds."""
        self._ssh("", "-Oexit")

    def power_off(self) -> None:
        self.log_out()
        if self._process is not None:
            self._process.terminate()
            self._process.wait()
            self._process = None

    def run(self, script: str) -> str:
        """Returns the standard output of shell commands, as the user pi. Raises CommandFailed."""
        done = self._ssh(f"set -e; {script}")
        if done.returncode:
            raise CommandFailed(f"{script}\nexit {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout.strip()

    def _wait_for_boot(self, before: str) -> None:
        def booted() -> bool:
            assert self._process is None or self._process.poll() is None, "QEMU has ended"
            return self._boot_id() not in ("", before)

        until(booted, within_s=BOOT_S, poll_s=POLL_S)

    def _boot_id(self) -> str:
        """Returns "" until systemd has started everything. (Its --wait can miss that moment.)"""
        started = "systemctl is-system-running | grep -qE 'running|degraded'"
        return self._ssh(f"{started} && cat /proc/sys/kernel/random/boot_id").stdout

    def _ssh(self, script: str, *flags: str) -> subprocess.CompletedProcess[str]:
        options = "BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"
        options += "LogLevel=ERROR", "KexAlgorithms=curve25519-sha256"
        options += "ControlMaster=auto", "ControlPath=login", "ControlPersist=yes"
        options += "ServerAliveInterval=10", "ServerAliveCountMax=12"
        ssh = "ssh", "-F", "none", "-i", "key", *flags, *(f"-o{each}" for each in options)
        return subprocess.run(
            [*ssh, f"pi@{ADDRESS}", script],
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
        )


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
