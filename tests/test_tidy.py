"""The rules of the house, run as a test: a rule that nothing checks erodes.

Which code may touch the world, which package may know which, how long things may get. Each test
names the offender and the rule; change a rule here only together with the reason in the code.
"""

import ast
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "coeld"

GROUPS = ("agent", "diagnosis", "sizing", "swarm", "wire")
SHARED = (
    "compression",
    "constraint_limits",
    "diagnosis",
    "errors",
    "host",
    "ids",
    "settings",
    "sizing",
    "state_files",
    "store",
    "trust",
    "units",
    "wire",
)
HEALTH_RULES = "swarm.health"
"""This package has the same last name as the module coeld.wire.health."""
NODE_MESSAGES = ("coeld.wire.ipc.node", "coeld.wire.ipc.backend", "coeld.wire.ipc.failure")
"""The node shares this part of the engine's protocol."""
STAGES = ("perception", "deployment", "compression", "update")
VOCABULARY = (
    "ids", "errors", "routes", "events", "node_messages", "records", "messages", "rollout",
    "copying", "facts", "readings", "kv_bits", "lot_sets", "sections", "layout", "shares", "demand",
    "shared_table", "status_node", "status_auction", "defaults", "pruning", "context", "workload",
    "health", "deaths", "fair_queue", "requests", "device_names", "offer", "problems",
    "delivery",
)  # fmt: skip
CORE = (
    *VOCABULARY,
    "node",
    "node_status",
    "auction_status",
    HEALTH_RULES,
    "slot",
    "snapshot",
    "view",
    "summary",
    "delivered",
    "delivered_links",
    "saved_workloads",
)
POLICIES = ("swarm.models", "swarm.storage", "swarm.table")
"""These decide on other things than layouts. Like the stages, they know neither stage nor node."""
PURE = (*CORE, *STAGES, *POLICIES, "sim")
PURE_IN_ENGINE = ("coeld.engine.core.route_switch", "coeld.engine.model.limits")
WITH_GIVEN_CLOCK = ("engine/core", "engine/model/kv_cache", "engine/parallel/kv_copies")
MEASURING = ("coeld.engine.core.ngram_prefetch",)
"""It times the reads of a real disk."""
IMPURE_MODULES = {
    "asyncio", "concurrent", "ctypes", "datetime", "glob", "http", "io", "logging",
    "multiprocessing", "os", "pathlib", "platform", "psutil", "secrets", "select", "selectors",
    "shutil", "signal", "socket", "ssl", "subprocess", "sys", "tempfile", "threading", "time",
    "urllib", "uuid", "aiomqtt", "amqtt", "uvicorn", "starlette", "zeroconf", "onnxruntime",
    "onnx", "gguf",
}  # fmt: skip
IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "__import__", "breakpoint"}
HEAVY = ("numpy", "onnxruntime", "onnx", "gguf", "tokenizers", "huggingface_hub")
ENGINE = "coeld.engine.__main__"
NOT_IN_ENGINE = ("onnxruntime", "PIL", "asyncio", "cryptography", "llguidance", "jsonschema")
FOR_IMPORTS = ("onnx", "ml_dtypes", "gguf", "huggingface_hub", "torch", "transformers", "pandas")
AGENT_SIDE = (
    "coeld.agent.process",
    "coeld.__main__",
    "coeld.swarm.node",
    "coeld.settings.config",
    "coeld.agent.bus.mqtt",
)

LAYERS = {
    "engine": ("model", "parallel", "core", "serving"),
    "agent": (
        *("support", "shared_state", "engine_link", "paths", "bus", "weights", "repair"),
        *("forwarding", "catalogue", "queueing", "api", "joining"),
    ),
}
"""Each folder imports only those before it."""
WIRING = {
    "engine": {"__init__", "__main__", "process"},
    "agent": {
        *("__init__", "assembly", "device", "node_driver", "process", "prompt_sweeper"),
        *("speeds_file", "status_report"),
    },
}

FILE_LINES_MAX = 500
FUNCTION_LINES_MAX = 70
DOCSTRING_CHARS_MIN = 30


@cache
def sources() -> list[Path]:
    return sorted(PACKAGE.rglob("*.py"))


def files_in(folder: str) -> list[Path]:
    return sorted((ROOT / folder).rglob("*.py"))


def part(path: Path) -> str:
    """The package or module that a file belongs to."""
    return part_of(module_of(path))


def part_of(module: str) -> str:
    """The name directly below coeld, or below one of its GROUPS; empty for other modules."""
    for package in (HEALTH_RULES, *POLICIES):
        if module.startswith(f"coeld.{package}"):
            return package
    if module.startswith(NODE_MESSAGES):
        return "node_messages"
    top, *names = [*module.split("."), "", ""]
    return "" if top != "coeld" else names[names[0] in GROUPS]


def is_pure(module: str) -> bool:
    return part_of(module) in PURE or module.startswith(PURE_IN_ENGINE)


@cache
def nodes(path: Path) -> list[ast.AST]:
    """All nodes of a file; the first is the module."""
    return [*ast.walk(ast.parse(path.read_text(encoding="utf-8"), str(path)))]


def imports(path: Path) -> Iterator[tuple[str, int]]:
    """Every imported module, whatever it is called afterwards, also inside functions."""
    for item in nodes(path):
        if isinstance(item, ast.Import):
            yield from ((alias.name, item.lineno) for alias in item.names)
        elif isinstance(item, ast.ImportFrom):
            assert item.level == 0, f"{path}:{item.lineno}: imports are absolute here"
            yield item.module or "", item.lineno
            yield from ((f"{item.module}.{alias.name}", item.lineno) for alias in item.names)


@cache
def calls(path: Path) -> list[tuple[str, ast.Call]]:
    """Every call with the dotted name of what is called, as written."""
    return [(ast.unparse(item.func), item) for item in nodes(path) if isinstance(item, ast.Call)]


def module_of(path: Path) -> str:
    """Its name in imports."""
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


@cache
def inside(package: str, modules: frozenset[str]) -> list[str]:
    """What lies in a package: `from package import module` needs the module alone."""
    return [module for module in modules if module.startswith(f"{package}.")]


def complaints(found: list[str]) -> None:
    assert not found, "\n".join(["", *found])


def test_decisions_are_pure_no_io_no_clock_no_global_randomness() -> None:
    found = []
    for path in sources():
        if not is_pure(module_of(path)):
            continue
        for module, line in imports(path):
            if module.split(".")[0] in IMPURE_MODULES:
                found.append(f"{path}:{line}: pure code imports {module}")
            if module.startswith("random") and module not in ("random", "random.Random"):
                found.append(f"{path}:{line}: {module}; a seeded Random is handed in")
        found += [
            f"{path}:{item.lineno}: import random; a seeded Random is handed in"
            for item in nodes(path)
            if isinstance(item, ast.Import) and any(a.name == "random" for a in item.names)
        ]
        for name, call in calls(path):
            if name in IMPURE_CALLS:
                found.append(f"{path}:{call.lineno}: pure code calls {name}()")
            if name == "Random" and not call.args:
                found.append(f"{path}:{call.lineno}: Random() without a seed")
    complaints(found)


def test_pure_code_imports_only_pure_code_of_this_project() -> None:
    found = []
    for path in sources():
        if not is_pure(module_of(path)):
            continue
        for module, line in imports(path):
            if part_of(module) and not is_pure(module):
                found.append(f"{path}:{line}: {part(path)} imports {module}")
    complaints(found)


def test_the_engine_decides_by_the_clock_that_it_is_given() -> None:
    complaints([
        f"{path}:{call.lineno}: {name}(); use the clock of the route board or of the KV cache"
        for folder in WITH_GIVEN_CLOCK
        for path in files_in(f"coeld/{folder}")
        for name, call in calls(path)
        if re.search("monotonic|perf_counter|sleep", name) and module_of(path) not in MEASURING
    ])  # fmt: skip


def test_nothing_imports_in_a_circle() -> None:
    """Neither files nor packages: each can be read, tested and replaced after those below it."""
    known = frozenset(map(module_of, sources()))
    files = {
        module_of(path): {
            module
            for module, line in found
            if module in known
            and not any((inner, line) in found for inner in inside(module, known))
        }
        for path in sources()
        for found in [set(imports(path))]
    }
    packages: dict[str, set[str]] = {}
    for module, needed in files.items():
        packages.setdefault(part_of(module), set()).update(filter(None, map(part_of, needed)))
    for graph in files, packages:
        TopologicalSorter({one: needed - {one} for one, needed in graph.items()}).prepare()


def test_stages_do_not_know_each_other_nor_the_node() -> None:
    found = []
    for path in sources():
        if part(path) not in (*STAGES, *POLICIES):
            continue
        others = {"node", "node_status", HEALTH_RULES, "slot", "summary", "sim", *STAGES} - {
            part(path)
        }
        for module, line in imports(path):
            if part_of(module) in others:
                found.append(f"{path}:{line}: {part(path)} imports {module}; node.py hands values")
    complaints(found)


def test_the_vocabulary_imports_nothing_but_itself() -> None:
    found = []
    for path in sources():
        if part(path) not in VOCABULARY:
            continue
        for module, line in imports(path):
            if part_of(module) and part_of(module) not in VOCABULARY:
                found.append(f"{path}:{line}: {part(path)} imports {module}")
    complaints(found)


@pytest.mark.parametrize(
    ("package", "allowed"),
    [
        *((package, SHARED) for package in (*SHARED, "engine", "swarm")),
        ("wire", [package for package in SHARED if package != "host"]),
    ],
)
def test_the_two_processes_share_only_the_lower_packages(package, allowed) -> None:
    known = tuple(f"coeld.{name}" for name in (package, "__version__", *allowed))
    complaints([
        f"{path}:{line}: {package} imports {module}"
        for path in (PACKAGE / package).rglob("*.py")
        for module, line in imports(path)
        if module.startswith("coeld.") and not module.startswith(known)
    ])  # fmt: skip


@pytest.mark.parametrize(
    ("folder", "forbidden"),
    [
        ("tests", {"benchmarks", "scripts"}),
        ("benchmarks", {"tests", "scripts"}),
        ("scripts", {"tests"}),
        ("lab", {"tests", "benchmarks", "scripts"}),
        ("coeld", {"tests", "benchmarks", "scripts", "lab"}),
    ],
)
def test_tests_and_benchmarks_share_only_the_lab(folder: str, forbidden: set[str]) -> None:
    complaints([
        f"{path}:{line}: imports {module}; shared code belongs in lab/"
        for path in files_in(folder)
        for module, line in imports(path)
        if module.split(".")[0] in forbidden
    ])  # fmt: skip


@pytest.mark.parametrize(
    ("modules", "heavy"), [(AGENT_SIDE, HEAVY), ((ENGINE,), FOR_IMPORTS + NOT_IN_ENGINE)]
)
def test_what_runs_all_day_stays_small(modules: Sequence[str], heavy: Sequence[str]) -> None:
    """The agent imports no numerics, transitively, and the engine nothing that only its workers,
    imports of models or some requests need."""
    code = f"import {', '.join(modules)}, sys; print(*[m for m in {heavy!r} if m in sys.modules])"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == "", f"import of {modules} pulls in {done.stdout.strip()}"


def test_nothing_imports_a_test_file() -> None:
    complaints([
        f"{path}:{line}: imports {module}; shared code belongs in tests/harness/ or lab/"
        for path in files_in("tests")
        for module, line in imports(path)
        if re.match(r"tests(\.\w+)*\.test_", module)
    ])  # fmt: skip


def test_files_and_functions_stay_short() -> None:
    found = []
    for path in [*sources(), *files_in("tests"), *files_in("lab")]:
        lines = len(path.read_text(encoding="utf-8").splitlines())
        if lines > FILE_LINES_MAX:
            found.append(f"{path}: {lines} lines, allowed are {FILE_LINES_MAX}")
        for item in nodes(path):
            if isinstance(item, ast.FunctionDef | ast.AsyncFunctionDef):
                length = (item.end_lineno or item.lineno) - item.lineno + 1
                if length > FUNCTION_LINES_MAX:
                    found.append(f"{path}:{item.lineno}: {item.name} has {length} lines")
    complaints(found)


def test_every_file_says_what_it_decides() -> None:
    found = []
    for path in sources():
        module = nodes(path)[0]
        assert isinstance(module, ast.Module)
        said = ast.get_docstring(module) or ""
        if len(said) < DOCSTRING_CHARS_MIN:
            found.append(f"{path}: no opening paragraph")
    complaints(found)


def test_a_class_name_means_one_thing() -> None:
    places: dict[str, list[str]] = {}
    for path in sources():
        for item in ast.iter_child_nodes(nodes(path)[0]):
            if isinstance(item, ast.ClassDef) and not item.name.startswith("_"):
                places.setdefault(item.name, []).append(module_of(path))
    complaints([f"{name}: {', '.join(found)}" for name, found in places.items() if found[1:]])


@pytest.mark.parametrize("package", LAYERS)
def test_each_layer_imports_only_those_below_it(package: str) -> None:
    layers = LAYERS[package]
    allowed = {layer: layers[: at + 1] for at, layer in enumerate(layers)}
    if package == "engine":
        allowed["worker"] = "model", "worker"
    files = [*(PACKAGE / package).rglob("*.py")]
    tops = {
        path: path.relative_to(PACKAGE / package).parts[0].removesuffix(".py") for path in files
    }
    assert {*tops.values()} == allowed.keys() | WIRING[package]
    complaints([
        f"{path}:{line}: {top} imports {module}"
        for path, top in tops.items()
        for module, line in imports(path)
        if top in allowed
        and module.startswith(f"coeld.{package}.")
        and module.split(".")[2] not in allowed[top]
    ])  # fmt: skip


def test_the_agent_knows_neither_the_engine_nor_the_command_line() -> None:
    """The engine is started by name, and reached through coeld.wire.ipc."""
    complaints([
        f"{path}:{line}: imports {module}"
        for path in (PACKAGE / "agent").rglob("*.py")
        for module, line in imports(path)
        if module.startswith(("coeld.engine", "coeld.ui"))
    ])  # fmt: skip


def test_an_import_knows_none_of_its_callers() -> None:
    """The agent and the command line hand in what it needs of them, as InstallHooks."""
    complaints([
        f"{path}:{line}: imports {module}"
        for path in (PACKAGE / "importing").rglob("*.py")
        for module, line in imports(path)
        if module.startswith(("coeld.agent", "coeld.swarm", "coeld.ui"))
    ])  # fmt: skip


def test_every_task_and_thread_has_a_name_and_nobody_gathers() -> None:
    found = []
    for path in sources():
        for name, call in calls(path):
            last = name.split(".")[-1]
            named = any(keyword.arg == "name" for keyword in call.keywords)
            if last in ("create_task", "Thread") and not named:
                found.append(f"{path}:{call.lineno}: {name}() without a name")
            if last in ("ensure_future", "gather"):
                found.append(f"{path}:{call.lineno}: {name}; use a TaskGroup")
    complaints(found)


def test_only_the_user_interface_prints() -> None:
    found = [
        f"{path}:{call.lineno}: print()"
        for path in sources()
        if part(path) != "ui"
        for name, call in calls(path)
        if name == "print"
    ]
    complaints(found)


def test_broad_excepts_raise_again_or_end_the_process() -> None:
    found = []
    for path in sources():
        for item in nodes(path):
            if not isinstance(item, ast.ExceptHandler):
                continue
            caught = ast.unparse(item.type) if item.type else "everything"
            broad = caught in ("everything", "Exception", "BaseException")
            ends = any(
                isinstance(inner, ast.Raise) or ast.unparse(inner).startswith("os._exit(")
                for inner in ast.walk(item)
            )
            if broad and not ends:
                found.append(f"{path}:{item.lineno}: swallows {caught}")
    complaints(found)


def anchors(page: Path) -> set[str]:
    """Return the anchors of its headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.+)", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_in_the_documentation_leads_somewhere() -> None:
    found = []
    for page in [*ROOT.glob("*.md"), *ROOT.glob("docs/*.md"), *ROOT.glob("benchmarks/*.md")]:
        for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text(encoding="utf-8")):
            name, _, anchor = link.partition("#")
            target = page.parent / name if name else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                found.append(f"{page}: {link}")
    complaints(found)


def test_the_quick_tests_exist() -> None:
    paths = (ROOT / "tests/quick.txt").read_text().splitlines()
    complaints([f"tests/quick.txt: {path} is gone" for path in paths if not (ROOT / path).exists()])


def test_new_c_files_are_formatted() -> None:
    exempt = {ROOT / name for name in (ROOT / ".clang-format-ignore").read_text().splitlines()[1:]}
    folders = (ROOT / name for name in ("benchmarks", "coeld", "lab", "scripts", "tests"))
    files = {p for each in folders for p in each.rglob("*") if p.suffix in (".c", ".h", ".inc")}
    complaints([f".clang-format-ignore: {path} is gone" for path in exempt - files])
    if not shutil.which("clang-format") and files <= exempt:
        pytest.skip("clang-format is not installed")

    def formatted(text: str) -> str:
        command = "clang-format", f"--assume-filename={ROOT}/new.c"
        return subprocess.check_output(command, input=text, text=True)

    assert formatted("void f(void) { g(); h(); }") == "void f(void)\n{\n    g();\n    h();\n}"
    texts = {path: path.read_text(encoding="utf-8") for path in files - exempt}
    complaints(
        [f"clang-format -i {path}" for path, text in texts.items() if formatted(text) != text]
    )


def test_the_container_copies_all_c_sources_before_it_compiles_them() -> None:
    copied = (ROOT / "Containerfile").read_text().partition("build_ext")[0]
    folders = sorted({path.parent.relative_to(ROOT) for path in PACKAGE.rglob("*.c")})
    complaints([f"Containerfile lacks {each}" for each in folders if f"COPY {each} " not in copied])
