"""Installs the packages of the extra `gpu` into the running environment."""

import pwd
import re
import subprocess
import sys
import sysconfig
from importlib import metadata, util
from pathlib import Path
from typing import Final

from coeld.errors import StartError
from coeld.host.processes import without_secrets
from coeld.ui.service import cuda_build
from coeld.ui.service.rebuild import PIP_INSTALL, PIP_VARIABLES

PROVIDERS: Final = ("onnxruntime-ep-webgpu", cuda_build.BUILD)


def install() -> None:
    """Install the extra unless there is a GPU provider, or restore a CUDA build that an upgrade has
    overwritten. pip runs as the environment's owner, who could not upgrade files of root. Raises
    StartError."""
    if _is_installed(cuda_build.BUILD) and _is_installed("onnxruntime"):
        packages = [cuda_build.BUILD]
        command = [cuda_build.__name__, sysconfig.get_path("platlib")]
    elif any(map(_is_installed, PROVIDERS)):
        return
    else:
        lines = "\n".join(metadata.requires("coeld") or ())
        packages = re.findall(r"""(?m)^(.+?) *; extra == ["']gpu["']$""", lines)
        command = [*PIP_INSTALL, *packages]
    print(f"Installing {' '.join(packages)} ...", flush=True)
    try:
        if util.find_spec("pip") is None:  # uv and pipx leave it out
            _run_as_owner("ensurepip")
        _run_as_owner(*command)
    except (OSError, subprocess.CalledProcessError) as exc:
        raise StartError(
            f"pip could not install the GPU's packages in {sys.prefix}. Check the network and its "
            "message above, and repeat this command."
        ) from exc


def _is_installed(name: str) -> bool:
    return any(metadata.distributions(name=name))


def _run_as_owner(*module: str) -> None:
    owner = pwd.getpwuid(Path(sys.prefix).stat().st_uid)
    subprocess.run(
        [sys.executable, "-P", "-m", *module],
        user=owner.pw_uid,
        group=owner.pw_gid,
        extra_groups=[],
        cwd="/",
        env=without_secrets() | PIP_VARIABLES | {"HOME": owner.pw_dir},
        check=True,
    )
