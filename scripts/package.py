"""What people install, for each kind of processor: a wheel that needs no compiler, and a Debian
package around it that brings all libraries, those for a GPU too, for each Python that it may
find."""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from zipfile import ZipFile

ROOT = Path(__file__).resolve().parent.parent
DIST = ROOT / "dist"
LOCK = (ROOT / "coeld/constraints.txt").as_uri()
"""It is a URI because uv splits this option's value at spaces."""
UV = Path(sys.prefix, "bin/uv")
DEBIAN = {"x86_64": "amd64", "aarch64": "arm64"}
"""What Debian calls each processor."""
PYTHONS = (11, 12, 13)
"""Debian 12, Ubuntu 24.04 and Debian 13 have Python 3.x; Raspberry Pi OS follows Debian."""
LIBRARIES = "manylinux_2_36"
"""What the oldest of these systems can run."""
GLIBC = 34
"""The kernels need at least this glibc 2.x, which Debian 12 and Ubuntu 22.04 have."""

CONTROL = """\
Package: coeld
Version: {version}
Architecture: {architecture}
Maintainer: coeld
Installed-Size: {kilobytes}
Depends: python3 (>= 3.{first}), python3 (<< 3.{beyond}), systemd, libstdc++6, libssl3,
 ca-certificates
Section: utils
Priority: optional
Description: one machine out of the small computers you own
 It runs a language model that none of them could run well alone.
"""
LAUNCHER = """\
#!/usr/bin/python3 -I
import sys

sys.path.insert(0, f"/usr/lib/coeld/python3.{sys.version_info.minor}")
from coeld.ui.cli import main

sys.exit(main())
"""


def run(*command: str | Path, **environment: str) -> None:
    subprocess.run(command, check=True, env=os.environ | environment)


def build_wheel(machine: str) -> Path:
    compiler = f"{machine}-linux-gnu-gcc"
    if not shutil.which(compiler):
        package = f"gcc-{machine}-linux-gnu".replace("_", "-")
        raise SystemExit(f"There is no {compiler}: apt install {package}")
    tag = f"manylinux_2_{GLIBC}_{machine}"
    run(
        *(UV, "build", "--quiet", "--wheel", "--python", sys.executable, "--out-dir", DIST),
        f"--build-constraints={LOCK}",
        f"--config-setting=--build-option=--plat-name={tag}",
        ROOT,
        CC=compiler,
        LDSHARED=f"{compiler} -shared",
        _PYTHON_HOST_PLATFORM=f"linux-{machine}",
    )
    (wheel,) = DIST.glob(f"coeld-{version()}-py3-none-{tag}.whl")
    kernels = ZipFile(wheel).read("coeld/engine/model/native/_kernels.so")
    assert max(map(int, re.findall(rb"GLIBC_2\.(\d+)", kernels))) <= GLIBC, "kernels need more"
    return wheel


def version() -> str:
    """Return the version of the wheel that was built last."""
    return (ROOT / "coeld/VERSION").read_text().strip()


def build_package(machine: str, wheel: Path, root: Path) -> Path:
    """`root`: an empty folder, which becomes what the package holds."""
    libraries = root / "usr/lib/coeld"
    for python in PYTHONS:
        run(
            *(UV, "pip", "install", "--quiet", "--target", libraries / f"python3.{python}"),
            *("--python-version", f"3.{python}", "--python-platform", f"{machine}-{LIBRARIES}"),
            *("--only-binary", ":all:", "--constraints", LOCK, f"{wheel}[gpu]"),
        )
        shutil.rmtree(libraries / f"python3.{python}/bin")
    run("hardlink", "--quiet", "--content", libraries)  # most files are the same for each Python
    (root / "usr/bin").mkdir()
    (root / "usr/bin/coeld").write_text(LAUNCHER)
    (root / "usr/bin/coeld").chmod(0o755)
    for source, place in {
        "systemd/coeld.service": "lib/systemd/system/coeld.service",
        "systemd/coeld.socket": "lib/systemd/system/coeld.socket",
        "systemd/group.conf": "lib/systemd/system/coeld.socket.d/group.conf",
        "systemd/coeld.conf": "lib/sysusers.d/coeld.conf",
        "coeld/ui/completion.bash": "share/bash-completion/completions/coeld",
        "LICENSE": "share/doc/coeld/copyright",
    }.items():
        (root / "usr" / place).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / source, root / "usr" / place)
    shutil.copytree(ROOT / "scripts/debian", root / "DEBIAN")
    size = subprocess.run(["du", "-sk", root], check=True, stdout=subprocess.PIPE, text=True)
    architecture = DEBIAN[machine]
    control = CONTROL.format(
        version=version(),
        architecture=architecture,
        kilobytes=size.stdout.split()[0],
        first=PYTHONS[0],
        beyond=PYTHONS[-1] + 1,
    )
    (root / "DEBIAN/control").write_text(control)
    package = DIST / f"coeld_{version()}_{architecture}.deb"
    run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z9", "--build", root, package)
    return package


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/package", description=__doc__)
    parser.add_argument("machines", nargs="*", metavar="|".join(DEBIAN), help="default: both")
    parser.add_argument("--wheel-only", action="store_true", help="build no Debian package")
    arguments = parser.parse_args()
    os.umask(0o022)
    for machine in arguments.machines or DEBIAN:
        built = [build_wheel(machine)]
        if not arguments.wheel_only:
            with tempfile.TemporaryDirectory(dir=ROOT / "build") as folder:
                Path(folder).chmod(0o755)
                built.append(build_package(machine, built[0], Path(folder)))
        for path in built:
            print(f"{path.relative_to(ROOT)}: {path.stat().st_size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
