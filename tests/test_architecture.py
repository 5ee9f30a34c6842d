"""Checks the product's imports against the package layers, and tests the checks themselves."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = ("agent", "recovery_kits")

# From the lowest layer to the highest. A module belongs to the longest name that contains it, and imports
# only from lower layers and from its own group. Groups of one layer are separated by "|".
LAYERS = {
    "": (
        "agent agent.decoding",
        "agent.core | agent.i18n",
        "agent.system | agent.plan | agent.pools",
        "recovery_kits.contract recovery_kits.registry recovery_kits.sdk",
        "agent.config | agent.aws",
        (
            "agent.comm | agent.arbiters | agent.fencing | agent.notify | agent.storage"
            " | recovery_kits.aws | recovery_kits.linux"
        ),
        "agent.process",
        "recovery_kits",
        "agent.executor",
        "agent.runtime | agent.doctor",
        "agent.reconfig",
        "agent.services",
        "agent.api",
        "agent.daemon | agent.console",
        "agent.cli",
    ),
    # Inside the four large packages. The name "." stands for all modules that are not listed.
    "agent.core": (
        ".",
        ".state .authority",
        ".resources .liveness .initial_state .identity_conflicts",
        ".context .peer_versions",
        ".policy",
        ".admin",
        ".changes .dispatch .reporting .node .locations",
    ),
    "agent.config": (".errors .ports .tables .toml", ".schema", ".model", ".resolve", "."),
    "agent.api": (".errors .reports", ".analysis | .transport", ".views", ".routes", "."),
    "agent.cli": (
        ".exits .names",
        ".ui",
        ".parser",
        ".common",
        ".show",
        ".setup",
        ".operate",
        ".tools | .lab | .demo",
        ".guided",
        ".",
    ),
}
# Stricter limits than the layers: what these packages may import from outside themselves.
ALLOWED = {
    "recovery_kits.testing": ("agent.core", "agent.config", "agent.process", "recovery_kits"),
    "recovery_kits": (
        "agent.core",
        "agent.aws",
        *(f"agent.system.{name}" for name in ("addresses", "atomic_file", "blocking", "memory", "programs")),
        *(f"agent.system.{name}" for name in ("devices", "pem", "syscalls", "text", "threads")),
        "agent.system.active_spawns",
        "agent.system.address_coverage",
        *(f"agent.system.{name}" for name in ("document_file", "documents", "stores")),
        "agent.system.file_labels",
        "agent.system.manual",
        "agent.system.package_hints",
        "agent.system.quotations",
        *(f"agent.system.{name}" for name in ("start_effects", "tmpfiles", "user_paths")),
        "agent.system.unit_properties",
        "agent.system.procfs",
        "agent.decoding",
        *(f"agent.config.schema.{name}" for name in ("balancer_pools", "request_classes", "rules")),
        "agent.config.schema.cache_paths",
        "agent.pools.drain",
        "agent.pools.moving_average",
        "agent.pools.gateways",
        "agent.config.errors",
        "agent.config.ports",
        *(f"agent.config.toml.{name}" for name in ("exports", "host_port", "spelling", "typed")),
    ),
    "agent.console": (
        "agent.i18n",
        "agent.api.reports",
        "agent.api.transport",
        "agent.decoding",
        "agent.system.guest_view",
        "agent.system.pem",
        "agent.system.procfs",
        "agent.system.programs",
    ),
}
AGENT, COMPOSITION_ROOT = "agent.runtime.agent", "agent.daemon"
PURE = (
    "agent.core",
    "agent.plan",
    *(f"agent.pools.{name}" for name in ("model", "maintenance", "state", "planner", "rolling", "drain")),
)
# fmt: off
IMPURE = frozenset({
    "asyncio", "datetime", "logging", "multiprocessing", "os", "pathlib", "queue", "random", "secrets",
    "select", "shutil", "signal", "socket", "sqlite3", "subprocess", "sys", "tempfile", "threading", "time",
    "uuid",
})
# fmt: on


@dataclass(frozen=True)
class Import:
    """An edge of the import graph: the module `importer` imports the module `target`, or a name from it."""

    importer: str
    target: str

    def __str__(self) -> str:
        return f"{self.importer} imports {self.target}"


def modules(root: Path) -> dict[str, Path]:
    """Return the path of every product module, keyed by its dotted name."""
    found = dict[str, Path]()
    for package in PACKAGES:
        for path in sorted((root / package).rglob("*.py")):
            parts = path.relative_to(root).with_suffix("").parts
            found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


def imports(root: Path, *, for_types: bool = False) -> list[Import]:
    """Return all imports, including those inside functions.

    Imports under TYPE_CHECKING are included only if `for_types` is set.
    """
    known = modules(root)
    return [
        Import(name, target)
        for name, path in known.items()
        for target in _targets(name, path, known, for_types)
    ]


def _targets(name: str, path: Path, known: dict[str, Path], for_types: bool) -> Iterator[str]:
    package = name if path.name == "__init__.py" else name.rpartition(".")[0]
    for node in _walk(ast.parse(path.read_text()), for_types):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package.rsplit(".", node.level - 1)[0] if node.level else ""
            base = ".".join(part for part in (above, node.module) if part)
            for alias in node.names:
                yield f"{base}.{alias.name}" if f"{base}.{alias.name}" in known else base


def _walk(tree: ast.AST, for_types: bool) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.expr):  # Most nodes are expressions, which contain no import.
            continue
        if not for_types and isinstance(node, ast.If) and "TYPE_CHECKING" in ast.dump(node.test):
            continue
        yield node
        yield from _walk(node, for_types)


def is_within(module: str, part: str) -> bool:
    return module == part or module.startswith(part + ".")


def position(module: str, scope: str) -> tuple[int, int] | None:
    """Return the layer and the group of a module within one scope of LAYERS, or None if it has none."""
    places = {
        (scope + name).rstrip("."): (layer, group)
        for layer, groups in enumerate(LAYERS[scope])
        for group, names in enumerate(groups.split("|"))
        for name in names.split()
    }
    matches = [name for name in places if is_within(module, name) and (name != "agent" or module == name)]
    return places[max(matches, key=len)] if matches else None


def impure_imports(found: list[Import]) -> list[str]:
    """Return the imports by which a PURE package depends on impure code.

    A PURE package may import only PURE packages, and standard library modules that are not in IMPURE.
    """
    pure = sys.stdlib_module_names - IMPURE
    return [
        str(edge)
        for edge in found
        if any(is_within(edge.importer, part) for part in PURE)
        and not any(is_within(edge.target, part) for part in PURE)
        and edge.target.partition(".")[0] not in pure
    ]


def layer_violations(found: list[Import]) -> list[str]:
    """Return the imports that violate LAYERS or ALLOWED."""
    return [
        str(edge)
        for edge in found
        if edge.target.partition(".")[0] in PACKAGES and not (_points_down(edge) and _is_allowed(edge))
    ]


def _points_down(edge: Import) -> bool:
    for scope in LAYERS:
        if not scope or (is_within(edge.importer, scope) and is_within(edge.target, scope)):
            importer, target = position(edge.importer, scope), position(edge.target, scope)
            if importer is None or target is None or (importer != target and importer[0] <= target[0]):
                return False
    return True


def _is_allowed(edge: Import) -> bool:
    package = next((name for name in ALLOWED if is_within(edge.importer, name)), None)
    if package is None or edge.target == "agent":
        return True
    return any(is_within(edge.target, name) for name in (package, *ALLOWED[package]))


def find_import_cycle(found: list[Import]) -> list[str]:
    """Return the modules of one import cycle, or an empty list if there is no cycle."""
    graph = dict[str, set[str]]()
    for edge in found:
        if edge.target.partition(".")[0] in PACKAGES and edge.target != edge.importer:
            graph.setdefault(edge.importer, set()).add(edge.target)
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


def forbidden_kit_imports(found: list[Import], kits: set[str]) -> list[str]:
    """Return the imports of a specific recovery kit by packages that must be independent of all kits."""
    kit_agnostic = ("agent.core", "agent.config", "agent.comm")
    return [
        str(edge)
        for edge in found
        if any(is_within(edge.importer, part) for part in kit_agnostic)
        and any(is_within(edge.target, kit) for kit in kits)
    ]


def importers_of_agent(found: list[Import]) -> set[str]:
    """Return the modules that import the module of `Agent`."""
    return {edge.importer for edge in found if edge.target == AGENT}


def kits(root: Path) -> set[str]:
    """Return the package names of the built-in recovery kits."""
    return {f"recovery_kits.{example.parent.name}" for example in root.glob("recovery_kits/*/example.toml")}


@pytest.fixture(scope="module")
def project_imports() -> list[Import]:
    return imports(ROOT)


@pytest.fixture(scope="module")
def imports_with_types() -> list[Import]:
    return imports(ROOT, for_types=True)


def test_core_and_planners_import_only_pure_modules(project_imports: list[Import]) -> None:
    assert impure_imports(project_imports) == []


def test_imports_respect_layers_even_under_type_checking(imports_with_types: list[Import]) -> None:
    assert layer_violations(imports_with_types) == []


def test_product_has_no_import_cycles_even_under_type_checking(imports_with_types: list[Import]) -> None:
    assert find_import_cycle(imports_with_types) == []


def test_core_config_and_comm_import_no_specific_kit(project_imports: list[Import]) -> None:
    assert kits(ROOT)
    assert forbidden_kit_imports(project_imports, kits(ROOT)) == []


def test_only_the_composition_root_imports_agent(imports_with_types: list[Import]) -> None:
    assert importers_of_agent(imports_with_types) == {COMPOSITION_ROOT}


def test_import_scan_finds_product_modules(project_imports: list[Import]) -> None:
    assert Import("agent.core.node", "agent.core.context") in project_imports
    assert len({each.importer for each in project_imports}) > 20


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A small project that violates no rule."""
    sources = {
        "agent/__init__.py": "",
        "agent/core/__init__.py": "",
        "agent/core/node.py": "import dataclasses\nfrom agent.core import ids\n",
        "agent/core/ids.py": "",
        "agent/comm/__init__.py": "from agent.core.ids import x\n",
        "agent/config/__init__.py": "",
        "agent/runtime/__init__.py": "import asyncio\nimport agent.comm\n",
        "agent/cli/__init__.py": "import agent.runtime\n",
        "recovery_kits/__init__.py": "",
        "recovery_kits/ip.py": "from agent.core import ids\n",
    }
    for name, source in sources.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
    found = imports(tmp_path)
    assert (
        not impure_imports(found)
        + layer_violations(found)
        + find_import_cycle(found)
        + forbidden_kit_imports(found, {"recovery_kits.ip"})
    )
    return tmp_path


@pytest.mark.parametrize(
    "source", ["import random", "from time import monotonic", "import boto3", "import os.path"]
)
def test_impure_import_in_core_is_detected(tree: Path, source: str) -> None:
    (tree / "agent/core/ids.py").write_text(f"def f():\n    {source}\n")
    assert len(impure_imports(imports(tree))) == 1


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("agent/core/ids.py", "import agent.comm"),
        ("agent/comm/__init__.py", "from agent import runtime"),
        ("agent/comm/__init__.py", "from ..runtime import x"),
        ("agent/runtime/__init__.py", "import agent.cli"),
        ("recovery_kits/ip.py", "from agent.runtime import x"),
        ("agent/new/__init__.py", "import agent.core"),
        ("agent/fencing/__init__.py", "import agent.comm"),
        ("agent/core/ids.py", "import agent.core.node"),
        ("recovery_kits/ip.py", "import agent.comm"),
    ],
)
def test_import_that_violates_layers_is_detected(tree: Path, module: str, source: str) -> None:
    (tree / module).parent.mkdir(exist_ok=True)
    (tree / module).write_text(source)
    assert len(layer_violations(imports(tree))) == 1


def test_import_cycle_is_reported_with_its_modules(tree: Path) -> None:
    (tree / "agent/core/ids.py").write_text("from agent.core.node import y\n")
    assert set(find_import_cycle(imports(tree))) == {"agent.core.ids", "agent.core.node"}


def test_import_under_type_checking_creates_no_cycle(tree: Path) -> None:
    source = "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from agent.core.node import y\n"
    (tree / "agent/core/ids.py").write_text(source)
    assert find_import_cycle(imports(tree)) == []


@pytest.mark.parametrize("statement", ["from agent.runtime.agent import Agent", "from . import agent"])
def test_import_of_agent_under_type_checking_is_found(tree: Path, statement: str) -> None:
    (tree / "agent/runtime/agent.py").touch()
    (tree / "agent/runtime/service.py").write_text(f"if TYPE_CHECKING:\n    {statement}\n")
    assert importers_of_agent(imports(tree, for_types=True)) == {"agent.runtime.service"}


def test_import_of_specific_kit_by_config_is_detected(tree: Path) -> None:
    (tree / "agent/config/__init__.py").write_text("from recovery_kits.ip import IpKit\n")
    assert forbidden_kit_imports(imports(tree), {"recovery_kits.ip"}) == [
        "agent.config imports recovery_kits.ip"
    ]


# The loops of `kage` that wait for something other than the end of an operation in the agents.
OTHER_LOOPS = {
    "guided/inviter.py": "a file lock, and hosts that have no agent yet",
    "guided/protect/writers.py": "other processes to leave a directory",
    "setup/invite.py": "a host that has no agent yet",
    "operate/outage_probe.py": "the service's port, as a client",
    "operate/snapshot_volumes.py": "the EC2 API",
    "show/events.py": "new events, until Ctrl-C",
    "show/status.py": "the next refresh, until Ctrl-C",
}


def sleeps_in_loop(source: str) -> bool:
    loops = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.While | ast.For))
    calls = (node for loop in loops for node in ast.walk(loop) if isinstance(node, ast.Call))
    return any(ast.unparse(call.func).rpartition(".")[2] == "sleep" for call in calls)


def test_commands_wait_for_agent_only_in_shared_loop() -> None:
    root = ROOT / "agent/cli"
    sources = {str(path.relative_to(root)): path.read_text() for path in root.rglob("*.py")}
    found = {name for name, source in sources.items() if "sleep" in source and sleeps_in_loop(source)}
    # The demo and the lab check drive whole hosts from outside.
    commands = {name for name in found if not name.startswith(("demo/", "lab/"))}
    assert commands == {"common/polling.py", *OTHER_LOOPS}, "Wait with agent.cli.common.polling.Waiter."


def test_agent_starts_threads_and_processes_only_off_the_event_loop() -> None:
    """These calls block their caller. `agent.system.threads` and `agent.system.spawner` replace them."""
    root = Path(__file__).parents[1]
    call = re.compile(r"\b(Thread|ThreadPoolExecutor|Popen|subprocess\.run|create_subprocess_\w+)\(")
    found = {
        str(path.relative_to(root))
        for package in ("agent", "recovery_kits")
        for path in (root / package).rglob("*.py")
        if call.search(path.read_text())
    }
    assert {
        path for path in found if not path.startswith(("agent/cli", "agent/console", "agent/doctor"))
    } == {
        "agent/system/threads.py",
        "agent/system/log.py",  # This thread starts before the event loop.
        "agent/runtime/comparison/usage.py",  # Only the CLI starts this thread.
        "agent/services/hosts/system.py",  # This module and the next one spawn in worker threads.
        "recovery_kits/mirror/fine/wrappers.py",
    }


@dataclass(frozen=True)
class Home:
    """A rule that has one implementation, and the pattern by which a second one is recognized."""

    pattern: str
    module: str  # The file that implements the rule.
    others: tuple[str, ...] = ()  # The files in which the pattern serves another purpose.


PROCFS = "agent/system/procfs.py"
UNIT_PROPERTIES = "agent/system/unit_properties.py"
HOMES = {
    "hash of a compared file": Home(
        r"hashlib\.file_digest\(|\.shared_part\(",
        "agent/runtime/comparison/file_facts.py",
        others=(
            "agent/runtime/comparison/packages.py",  # It verifies a package's own checksums.
            "agent/services/config_files/follow/bindings.py",
            "agent/cli/common/config_files.py",
        ),
    ),
    "expiry of a compared file": Home(
        r"\bparse_certificates\(",
        "agent/runtime/comparison/file_rules.py",
        others=("agent/system/pem.py", "recovery_kits/haproxy/certificates/pem.py"),
    ),
    "checks before a move": Home(
        r"\bTargetChecks\.|moves\.check_(target|outage|findings)\b",
        "agent/runtime/planned_moves.py",
        others=("agent/runtime/move_targets.py",),  # It implements the checks of the target.
    ),
    "/proc/PID/stat": Home(r"""rpartition\(b?"\) ?"\)|/proc/[^"\n]*/stat\"""", PROCFS),
    "/proc/PID/comm": Home(
        r"""[/"]comm"\)|/comm"\)\.read|, "comm\"""",
        PROCFS,
        others=("recovery_kits/lb_health/responder.py",),  # It writes its own name.
    ),
    "/proc/PID/maps": Home(
        r'[/"]maps"',
        PROCFS,
        others=("recovery_kits/systemd/packages.py",),  # It lets grep read them, because a read can hang.
    ),
    "/proc/PID/cmdline": Home(r'[/"]cmdline"', PROCFS),
    "/proc/locks": Home(r'[/"]locks"', PROCFS),
    "systemctl show": Home(r'"show",\s+f?"--property', UNIT_PROPERTIES),
    "commands of a unit": Home(r"path=[(\\[]|path=\)|\{ path=", UNIT_PROPERTIES),
    "protocol versions": Home(
        r"(?m)^\w*(_VERSION|SINCE)(: \w+)? = \d",
        "agent/core/protocol_version.py",
        # These are the versions of other formats.
        others=("agent/storage/journal_codec.py", "recovery_kits/mirror/md/bitmap.py"),
    ),
    "formats of durations": Home(
        r"def _?format_(seconds|length|\w+_ms|time_left)\(|:\.0f\} min|divmod\(.*, 60\)",
        "agent/core/durations.py",
    ),
    "command that runs kage": Home(
        r'def _?kage_command\(|"-m",\s+"agent\.|sys\.flags\.isolated', "agent/system/programs.py"
    ),
}


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    return {str(path.relative_to(ROOT)): path.read_text() for path in modules(ROOT).values()}


@pytest.mark.parametrize("rule", HOMES)
def test_rule_is_implemented_in_one_module(rule: str, sources: dict[str, str]) -> None:
    """The readers of stored documents have their own test in tests/stores."""
    home = HOMES[rule]
    pattern = re.compile(home.pattern)
    found = {path for path, source in sources.items() if pattern.search(source)}
    assert found == {home.module, *home.others}, f"Use {home.module} instead of a second implementation."


def test_copying_of_files_does_not_import_the_readiness_check(imports_with_types: list[Import]) -> None:
    importers = {edge.importer for edge in imports_with_types if edge.target == "agent.runtime.readiness"}
    assert importers
    assert [name for name in importers if is_within(name, "agent.services.config_files")] == []
