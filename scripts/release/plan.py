"""The steps of the release check, their order, and the skips that it accepts."""

from typing import Any

from lab.sizes import sized
from scripts.release.step import PYTEST, Step

ARM = "gcc-aarch64-linux-gnu libc6-dev-arm64-cross"
KERNEL_TOOLS = f"{ARM} qemu-user libsimde-dev"
CONTAINERS = "podman runc mmdebstrap iproute2"
VIRTUAL_PI = "mmdebstrap qemu-system-arm kmod cpio e2fsprogs openssh-client iproute2"
TEST_TOOLS = "mosquitto chromium libssl-dev libvulkan1 curl iproute2 nftables openssl systemd"
OLD_RELEASES = "2f6dc1c5", "7b8aab6e", "16011ae2"
OWN_STEPS = (
    *("api", "broker", "clients", "promises", "fuzz"),
    *("faults", "netlab", "installed", "native", "sim", "golden"),
)
DEPLOY_TESTS = "tests/installed/test_deploy.py", "tests/installed/test_deploy_upgrade.py"
ROLLING_TESTS = "tests/installed/test_deploy_rolling.py"
SERVICE_TESTS = "tests/installed/test_service.py", "tests/installed/test_ways.py"
MANUAL = "README.md", "docs", ":!docs/benchmarks.md"
"""Tests run the commands and programs that these pages show."""
FAULTS = "benchmarks/*.py", "tests/golden/text.txt"
ONE_THREAD = "env OPENBLAS_NUM_THREADS=1 "
YIELDING = f"echo 10 2>/dev/null >/proc/self/autogroup; nice -n 10 {ONE_THREAD}"
"""Steps that only compute leave the processor to those whose daemons have deadlines. Where Linux
shares it among sessions, `nice` counts only within one, so the session's weight is lowered too."""

ALLOWED_SKIPS = (
    "x86 only",
    "needs (AVX2|AVX-512|VNNI or Arm)",
    "CUDA may work here",
    "this kernel (cannot set such a retransmission timeout|lets only root attach a filter).*",
    ".*(GEMMA_GGUF|GRANITE_IQ3).*",
    "there are no recorded headers",
    "needs the ollama command",
    r"(python3\.\d+|micromamba|nginx) is not installed",
    "not installed: (docker-compose|etcd|kube-apiserver|kubectl).*",
)
"""These reasons name other hardware or kernels, or files and programs that the check does not
install. The table counts such tests. Any other skip fails its step."""


def script(name: str, command: str, limit_minutes: float, *after: str, **fields: Any) -> Step:
    return Step(name, command, limit_minutes * sized(1, 6), after=("install", *after), **fields)


def suite(
    name: str,
    paths: str,
    limit_minutes: float,
    *after: str,
    marks: str = "not timing",
    prefix: str = "",
    packages: str = "",
) -> Step:
    """At full size, CI's tests run too: they have more seeds then."""
    command = f"{prefix}{PYTEST} -m '{sized('slow and ', '')}{marks}' {paths}"
    needs = {"packages": f"{TEST_TOOLS} {packages}", "commits": OLD_RELEASES, "root": True}
    return script(name, command, limit_minutes, *after, inputs=("tests", *MANUAL), **needs)


def workers(count: int) -> str:
    return f"-n {count} --dist loadgroup --no-loadscope-reorder --max-worker-restart 0"


INSTALL = Step("install", "scripts/test --all --parity --install", 60, is_setup=True, disk_gb=15)
PACKAGE = script("package", "scripts/package", 40, packages=ARM)
IMAGE = Step("image", "scripts/image", 40, packages=CONTAINERS, root=True)
SOAK = script("soak", "scripts/soak" + sized(" --minutes 45", ""), 80, inputs=FAULTS, root=True)
COMPUTE = suite("compute", "tests/native tests/sim", 90, prefix=YIELDING, packages=KERNEL_TOOLS)
WEEK = script(
    "week",
    f"{YIELDING}.venv/bin/python -m benchmarks week",
    60,
    inputs=("benchmarks/__main__.py", "benchmarks/simulated/week.py"),
)
TESTS = suite(
    "tests",
    " ".join([workers(sized(0, 2)), *(f"--ignore=tests/{folder}" for folder in OWN_STEPS)]),
    90,
    prefix=YIELDING,
    packages="qemu-user",
)
GOLDEN = suite("golden", f"{workers(sized(0, 2))} tests/golden", 90, prefix=YIELDING)
API = suite("api", "tests/api tests/broker tests/promises tests/fuzz tests/clients", 60)
SWARMS = suite("swarms", f"{workers(2)} tests/faults", 120, marks="not timing and not model")
TRAINED = suite("trained", f"{workers(2)} tests/faults", 60, marks="not timing and model")
NETLAB = suite("netlab", "tests/netlab", 90)
MACHINES = "systemd-container pipx"
DEPLOY = suite("deploy", " ".join(DEPLOY_TESTS), 120, "package", packages=MACHINES)
ROLLING = suite("rolling", ROLLING_TESTS, 60, "package", packages=MACHINES)
SERVICE = suite("service", " ".join(SERVICE_TESTS), 60, "package", packages=MACHINES)
FILES_OF_OTHER_STEPS = *DEPLOY_TESTS, ROLLING_TESTS, *SERVICE_TESTS
INSTALLED = suite(
    "installed",
    " ".join(["tests/installed", *(f"--ignore={file}" for file in FILES_OF_OTHER_STEPS)]),
    120,
    "package",
    "image",
    packages=MACHINES,
)
PARITY = script(
    "parity", f"{YIELDING}scripts/goldens --check", 60, inputs=("tests/golden", ":!*.py")
)
ARM_BOARD = script(
    "arm",
    f"{ONE_THREAD}scripts/arm",
    120,
    "package",
    inputs=("docs/installing.md",),
    packages=VIRTUAL_PI,
    root=True,
    disk_gb=6,
)
HOMES = script("homes", "scripts/homes", 30, "image", inputs=FAULTS, root=True)
ONNXRUNTIME = script("onnxruntime", "scripts/demo --granite --backend onnxruntime", 20)
OFFLINE = script("offline", "scripts/demo --offline", 10)
TIMING = suite("timing", f"{workers(2)} tests", 60, marks="timing and not idle")
IDLE = suite("idle", "tests", 30, marks="idle")
FAULT_TABLE = script("faults", "scripts/faults", 60, inputs=FAULTS, packages="mosquitto", root=True)
REHEARSAL = script(
    "rehearsal",
    "scripts/rehearsal" + sized(" --layers 8 --prompt 1000", ""),
    40,
    inputs=FAULTS,
    root=True,
    memory_gb=sized(8, 22),
    disk_gb=sized(13, 49),
)

PHASES = [
    [[INSTALL], [IMAGE]],
    [[IDLE, REHEARSAL]],
    [[PACKAGE, OFFLINE, ONNXRUNTIME, ARM_BOARD, HOMES], [API, GOLDEN], [TESTS]],
    [[TIMING, FAULT_TABLE, TRAINED], [COMPUTE, PARITY, WEEK]],
    [[SOAK, SERVICE], [NETLAB, ROLLING], [DEPLOY], [SWARMS], [INSTALLED]],
]
"""Phases follow each other. The lanes of a phase run side by side, each one step at a time.

IDLE depends most on the host, so it follows the installation at once. Only a yielding step runs
beside those that measure silence, and none beside the rehearsal, whose daemons read the host's
load. The virtual Pi needs a core: its clock runs on while it waits for one, and systemd's watchdog
then kills the daemon. API runs before the last phase, because one test needs 12 GB of free memory.
The labs of SOAK and NETLAB have priority and take one core. The other steps of that phase share
the rest. That is too little for a trained model to answer before its client's timeout, so TRAINED
runs earlier. COMPUTE, PARITY and WEEK have no deadline, and run on the time that TIMING,
FAULT_TABLE and TRAINED leave.
"""
