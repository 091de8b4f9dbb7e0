"""Builds the container image with Podman, and runs containers of it for scripts and tests.

Without a named base image, it bootstraps Debian's minimal system as one, so it needs no image
registry. That takes root.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
IMAGE: Final = "coeld:dev"
BASE: Final = "coeld-base:dev"
SUITE: Final = "trixie"
PODMAN: Final = (
    *("env", "DISABLE_HC_SYSTEMD=true"),
    *("podman", "--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none"),
)
"""This way Podman needs no systemd. Health checks then run only by `podman healthcheck run`.
Its default runtime, crun, refuses hosts that mount both versions of control groups."""
LIMITS: Final = ("--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024")
"""Podman's defaults are higher than a sandbox allows."""
RESTRICTED: Final = (
    *("--read-only", "--read-only-tmpfs=false", "--tmpfs=/tmp"),
    *("--cap-drop=ALL", "--security-opt=no-new-privileges"),
)
"""These are the restrictions of deploy/compose.yaml."""
CERTIFICATES: Final = Path("/etc/ssl/certs/ca-certificates.crt")


def missing() -> str:
    """Returns why the image cannot be built here, or "" if it can."""
    if os.geteuid():
        return "bootstrapping a base image takes root"
    programs = [name for name in ("podman", "runc", "mmdebstrap") if not shutil.which(name)]
    return f"not installed: {', '.join(programs)}" if programs else ""


def podman(*words: str | Path) -> str:
    """Runs Podman and returns its output. Raises CalledProcessError."""
    return subprocess.check_output([*PODMAN, *words], text=True).strip()


def bootstrap_base(tag: str = BASE, architecture: str = "") -> str:
    """Imports a minimal Debian as `tag`, unless that image exists, and returns `tag`. It trusts the
    certificate authorities of this machine, so that pip works behind a proxy with its own."""
    if subprocess.run([*PODMAN, "image", "exists", tag], check=False).returncode == 0:
        return tag
    trusted = "/usr/local/share/host-certificates.pem"
    debian = ["--quiet", "--variant=minbase", f"--customize-hook=upload {CERTIFICATES} {trusted}"]
    names = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "PIP_CERT")
    options = [f"--change=ENV {name}={trusted}" for name in names]
    if architecture:
        debian.append(f"--architectures={architecture}")
        options.append(f"--arch={architecture}")
    with tempfile.TemporaryDirectory() as folder:
        archive = Path(folder, "base.tar")
        subprocess.run(["mmdebstrap", *debian, SUITE, archive], check=True)
        podman("import", "--quiet", *options, archive, tag)
    return tag


def build(base: str = "", tag: str = IMAGE, architecture: str = "") -> str:
    """Builds the checkout as `tag`, and returns `tag`. Unchanged layers are reused."""
    base = base or bootstrap_base(f"{BASE}-{architecture}" if architecture else BASE, architecture)
    options = ["--format=docker", "--isolation=chroot", "--layers", f"--build-arg=BASE={base}"]
    options += [f"--arch={architecture}"] if architecture else []
    subprocess.run([*PODMAN, "build", *options, f"--tag={tag}", ROOT], check=True)
    return tag


@contextmanager
def container(*options: str, image: str = IMAGE, command: Sequence[str] = ()) -> Iterator[str]:
    """Starts a container with these options of `podman run`, and yields its id. Removes it and its
    unnamed volume at the end."""
    name = podman("create", *LIMITS, *options, image, *command)
    try:
        podman("start", name)
        yield name
    finally:
        podman("rm", "--force", "--time=10", "--volumes", name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--base", default="", metavar="IMAGE", help="such as debian:trixie-slim")
    parser.add_argument("--tag", default=IMAGE)
    parser.add_argument("--arch", default="", choices=("amd64", "arm64"), help="another needs qemu")
    arguments = parser.parse_args()
    if not arguments.base and (reason := missing()):
        raise SystemExit(f"The image cannot be built here: {reason}.")
    build(arguments.base, arguments.tag, arguments.arch)


if __name__ == "__main__":
    main()
