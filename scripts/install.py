"""Prepares a checkout: packages in .venv, the kernels, and models in COELD_STORE.

The kernels compile while packages and models arrive. Stamps in .venv say what is up to date.
This runs before anything is installed, so it uses only the standard library.
"""

import argparse
import fcntl
import hashlib
import importlib.util
import os
import re
import shlex
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
VENV = ROOT / ".venv"
PYTHON = VENV / "bin/python"
COELD = VENV / "bin/coeld"
NATIVE = ROOT / "coeld/engine/model/native"
LOGS = ROOT / "build/logs"
LOCK = "coeld/constraints.txt"
KERNELS_STAMP = VENV / ".kernels"
PIP_RUNNING = VENV / ".pip-running"
"""It remains if pip was interrupted, which can leave half a package."""
REPORT_S = 10
NO_NETWORK = re.compile("connection broken by|Max retries exceeded|Read timed out|not be asked")
CUT_SHORT = re.compile("No space left|ended by signal")


class Failed(Exception):
    """Its message is shown instead of a traceback."""


def say(text: str) -> None:
    os.write(sys.stderr.fileno(), f"{text}\n".encode())


def step(title: str, *command: str | Path, **variables: str) -> str | None:
    """Run a command, and report regularly that it runs. Return its output if it fails."""
    log, began = LOGS / f"{title.lower().replace(' ', '-')}.txt", time.monotonic()
    with log.open("wb") as file:
        env = os.environ | variables
        process = subprocess.Popen(command, cwd=ROOT, env=env, stdout=file, stderr=file)
    while process.returncode is None:
        try:
            process.wait(REPORT_S)
        except subprocess.TimeoutExpired:
            progress = re.findall(r"(?m)^\w+ \d+ % of .*", log.read_text(errors="replace"))
            say(": ".join([f"  {title} ({time.monotonic() - began:.0f} s)", *progress[-1:]]))
    if process.returncode < 0:
        return f"{title} was ended by signal {-process.returncode}. Is there enough memory?"
    if process.returncode:
        return log.read_text(errors="replace").strip() or f"exit status {process.returncode}"
    return None


def succeeds(*command: str | Path, stdin: bytes = b"") -> bool:
    try:
        return not subprocess.run(command, input=stdin, capture_output=True).returncode
    except OSError:
        return False


def digest(files: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(files))).hexdigest()


def pip(title: str, *arguments: str) -> None:
    PIP_RUNNING.touch()
    command = PYTHON, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"
    # Modules are compiled when they are first imported: most never are.
    options = "--no-compile", "--no-build-isolation", "--no-input"
    output = step(
        title, *command, *options, *arguments, PIP_CONSTRAINT=LOCK, COELD_BUILD_KERNELS="none"
    )
    if not (output and CUT_SHORT.search(output)):
        PIP_RUNNING.unlink()
    if output and NO_NETWORK.search(output):
        raise Failed(
            "The Python package index cannot be reached, so coeld's dependencies are missing. "
            "Check the network and pip's proxy settings, then run the same command again."
        )
    if output:
        raise Failed(f"{output}\npip has failed. Correct that, and run the same command again.")


def create_venv() -> None:
    if not importlib.util.find_spec("ensurepip"):
        raise Failed(f"{sys.executable} cannot create .venv: sudo apt install python3-venv")
    python = Path(sys.executable).resolve()  # it may be a link in the environment that is cleared
    if output := step("Creating the environment", python, "-m", "venv", "--clear", VENV):
        raise Failed(output)


def install_build_tools() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    # The pip that comes with Python 3.11 takes twice as long to resolve the dependencies.
    pip("Installing build tools", "pip>=25", *project["build-system"]["requires"])


def require_compiler() -> None:
    compiler = shlex.split(os.environ.get("CC") or "cc")
    if not succeeds(*compiler, "-fsyntax-only", "-xc", "-", stdin=b"#include <math.h>"):
        raise Failed("coeld's kernels need a C compiler: sudo apt install gcc libc6-dev")


def kernels_stamp(variants: str) -> str:
    sources = (file for file in NATIVE.glob("*/*") if file.suffix in (".c", ".h", ".inc"))
    flags = re.findall(r"(?m)^(?:flags|Features).*", Path("/proc/cpuinfo").read_text())
    return (
        f"{variants} {digest([*sources, ROOT / 'pyproject.toml', ROOT / 'setup.py'])} {flags[:1]}"
    )


def has_kernels(variants: str) -> bool:
    if not (KERNELS_STAMP.exists() and (NATIVE / "_kernels.so").exists()):
        return False
    return KERNELS_STAMP.read_text() in map(kernels_stamp, {variants, "all"})


def compile_kernels(variants: str) -> None:
    stamp = kernels_stamp(variants)
    KERNELS_STAMP.unlink(missing_ok=True)
    command = PYTHON, "-W", "ignore", "setup.py", "--quiet", "build_ext", "--inplace"
    if output := step("Compiling the kernels", *command, COELD_BUILD_KERNELS=variants):
        raise Failed(output)
    KERNELS_STAMP.write_text(stamp)


def fetch_models(names: list[str], optional: bool) -> None:
    """An import at 8 bits needs no kernels. Several BLAS threads would spin beside the compiler."""
    for name in names:
        store = str(Path(os.environ["COELD_STORE"]).absolute())
        command = COELD, "model", "add", name
        if output := step(
            f"Fetching {name}", *command, COELD_STORE=store, OPENBLAS_NUM_THREADS="1"
        ):
            local = f"COELD_STORE={store} {COELD} model add PATH --name {name}"
            reason = output.splitlines()[-1].replace("coeld model add PATH", local)
            if not optional:
                raise Failed(reason)
            say(f"{reason}\nTests that need a missing model are reported as not run.")
            if NO_NETWORK.search(reason):
                return


def install(extras: str, variants: str, models: list[str], optional: bool) -> None:
    name, stamp = re.sub("[^a-z]", "", extras), digest([ROOT / "pyproject.toml", ROOT / LOCK])
    usable = not PIP_RUNNING.exists() and succeeds(PYTHON, "-Ic", "import pip._internal")
    stamps = (file.read_text(errors="replace") for file in VENV.glob(f".installed-{name}*"))
    installed = usable and stamp in stamps and succeeds(COELD, "--version")
    compiled = usable and has_kernels(variants)
    if not compiled:
        require_compiler()
    if not installed:
        say(f"Installing coeld{extras} into .venv ...")
        if not usable:
            create_venv()
        install_build_tools()
    with ThreadPoolExecutor() as pool:
        compiling = None if compiled else pool.submit(compile_kernels, variants)
        if not installed:
            pip("Installing packages", "--editable", f".{extras}")
            (VENV / f".installed-{name}").write_text(stamp)
        fetch_models(models, optional)
    if compiling:
        compiling.result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("extras", help='such as "[dev]"; may be empty')
    parser.add_argument("--kernels", choices=("all", "host"), default="all")
    parser.add_argument("--models", nargs="+", default=[])
    parser.add_argument("--optional", action="store_true", help="go on without the models")
    args = parser.parse_args()
    variants = "all" if os.environ.get("COELD_KERNELS") else args.kernels
    try:
        LOGS.mkdir(parents=True, exist_ok=True)
        with (LOGS / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                say("Waiting for another script to finish installing ...")
                fcntl.flock(lock, fcntl.LOCK_EX)
            install(args.extras, variants, args.models, args.optional)
    except Failed as exc:
        sys.exit(str(exc))
    except OSError as exc:
        sys.exit(f"Cannot install in {ROOT} ({exc}): check its owner and the free disk space.")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
