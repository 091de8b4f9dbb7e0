"""Gives the running environment the CUDA build of ONNX Runtime that an owner has installed.

    python cuda_build.py SITE_PACKAGES

That folder belongs to an earlier environment, or to this one. coeld depends on `onnxruntime`, which
has the same files as `onnxruntime-gpu`, so every installation brings the CPU build back. This runs
for any release of coeld, and so imports only the standard library.
"""

import json
import re
import subprocess
import sys
from importlib.metadata import Distribution, distributions
from tempfile import TemporaryDirectory
from typing import Final

BUILD: Final = "onnxruntime-gpu"
COMPANIONS: Final = re.compile("nvidia-(?!ml-py)|cuda-|onnxruntime-ep-")
"""Matches CUDA's libraries and the provider to fall back on."""


def requirement(package: Distribution) -> str:
    """Name the same version, or the file that it was installed from."""
    origin = json.loads(package.read_text("direct_url.json") or "{}")
    return package.name + (f" @ {origin['url']}" if origin else f"=={package.version}")


def pip(*arguments: str) -> None:
    subprocess.run([sys.executable, "-Im", "pip", "--quiet", *arguments], check=True)


def main(folder: str) -> None:
    packages = {one.name.lower().replace("_", "-"): one for one in distributions(path=[folder])}
    if BUILD not in packages:
        return
    build = requirement(packages[BUILD])
    others = [requirement(one) for name, one in packages.items() if COMPANIONS.match(name)]
    try:
        with TemporaryDirectory(dir=sys.prefix) as wheels:  # a failed download changes nothing
            pip("download", "--no-deps", "--dest", wheels, build)
        if others:
            pip("install", "--no-deps", *others)
        pip("uninstall", "--yes", "onnxruntime", BUILD)
        pip("install", "--no-deps", build)
    except (OSError, subprocess.CalledProcessError):
        raise SystemExit(
            f"coeld: the CUDA build {build} cannot be installed again. Make it available to pip, "
            "or replace it with onnxruntime, and repeat this command."
        ) from None


if __name__ == "__main__":
    main(sys.argv[1])
