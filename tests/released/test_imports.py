"""Tests that every module path and class name of a release can still be imported after moves and renames."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module

import pytest

from agent._moved import load_tables
from tests.released.checkout import LATER_RELEASES, RELEASED, ROOT, VERSIONS, checkout, recorded

pytestmark = pytest.mark.slow

MODULES, NAMES = load_tables()
# Internal modules whose content was spread over several others.
WITHOUT_SUCCESSOR = {
    *(f"agent.core.{name}" for name in ("commands", "endings", "mind", "verbs")),
    "agent.notify.words",
    "recovery_kits.ebs.advice",
    "recovery_kits.eni.advice",
}
# Internal modules and functions of any release that no longer exist under that name.
DELETED = {
    "agent.core.policy.preconditions.awaits_fencing",
    "agent.core.gates.lacks_evidence",
    *(f"recovery_kits.linux.{name}" for name in ("call_counter", "output_watch", "passive_calls")),
    "agent.console.guest_view",
    "agent.executor.overtime.ignores_timers",
    "recovery_kits.databases.kit.describe_rejection",
    "recovery_kits.systemd.unit.describe_output",
    "agent.system.procfs.read_system_call",
    "agent.system.syscalls.mount_detached",
    "agent.system.syscalls.perf_event_open",
}
# Internal classes and functions that have no successor with the same meaning and signature, by release.
REMOVED_INTERNALS = {
    "0.2.0": {
        "agent.api.contract": {"AgentFacade"},
        "agent.cli.mirror_snapshot": {"beyond"},
        "agent.cli.troubles": {"of_balancers", "troubles", "whole"},
        "agent.runtime.applying": {"Difference"},
        "agent.runtime.judging": {"lines"},
        "agent.runtime.pools.wire": {"Done"},
        "agent.runtime.reloaded": {"Reloaded"},
        "agent.runtime.succession": {"why_unfit"},
        "agent.runtime.tasks": {"Taken", "TaskResult"},
        "recovery_kits.mirror.disk": {"signatures"},
        "recovery_kits.mirror.nbd.negotiation": {"introduce", "receive"},
        "recovery_kits.mirror.relay.behind": {"Behind", "Command", "Request"},
        "recovery_kits.mirror.relay.speed": {"Speed"},
        "recovery_kits.mirror.server.door": {"Door"},
        "recovery_kits.mirror.server.listener": {"ClientSlot", "server_command"},
    },
}


@pytest.mark.parametrize("commit", RELEASED)
def test_every_released_module_imports(commit: str) -> None:
    root = checkout(commit)
    paths = (path for package in ("agent", "recovery_kits") for path in (root / package).rglob("*.py"))
    names = {
        ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__") for path in paths
    }
    missing = set()
    for name in sorted(name for name in names if not name.endswith("__main__")):
        try:
            import_module(name)
        except ModuleNotFoundError:
            missing.add(name)
    assert missing <= WITHOUT_SUCCESSOR | DELETED


@pytest.mark.parametrize("commit", LATER_RELEASES)
def test_released_names_resolve_unless_listed_as_removed(commit: str) -> None:
    missing: dict[str, set[str]] = {}
    for path, defined in recorded(commit, "modules.json").items():
        if path.endswith("__main__") or path in DELETED:
            continue
        module = import_module(path)
        for name in (*defined["classes"], *defined["functions"]):
            if not name.startswith("_") and not hasattr(module, name) and f"{path}.{name}" not in DELETED:
                missing.setdefault(path, set()).add(name)
    assert missing == REMOVED_INTERNALS.get(VERSIONS[commit], {})


def test_former_and_current_paths_are_one_module() -> None:
    for former, current in MODULES.items():
        assert import_module(former) is import_module(current)
        assert import_module(current).__spec__.name == current


def test_no_former_path_is_used_for_another_module() -> None:
    paths = [ROOT.joinpath(*former.split(".")) for former in MODULES]
    assert [
        path for path in paths if path.with_suffix(".py").exists() or (path / "__init__.py").exists()
    ] == []


def test_former_names_resolve_and_unknown_names_do_not() -> None:
    for name, renamed in NAMES.items():
        module = import_module(name)
        for former, current in renamed.items():
            assert former not in vars(module)
            elsewhere, _, attribute = current.rpartition(":")
            assert getattr(module, former) is vars(import_module(elsewhere or name))[attribute]
        assert not hasattr(module, "NoSuchName")


@pytest.mark.parametrize(
    "statement",
    [
        "from agent.runtime.colleagues import Colleagues",
        "from agent.runtime import colleagues; colleagues.Colleagues",
        "import agent.runtime.pools.wire; agent.runtime.pools.wire.Book",
        "from recovery_kits.mirror.place import Place",
    ],
)
def test_former_import_works_as_the_first_import_of_a_program(statement: str) -> None:
    done = subprocess.run([sys.executable, "-c", statement], capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


COUNT_READS = """
import sys
reads = []
sys.addaudithook(lambda event, args: event == "open" and "_moved.json" in str(args[0]) and reads.append(1))
from agent.config import parse
import agent.cli.main, agent.daemon, recovery_kits.mirror.server.listener
from recovery_kits.registry import BUILT_IN, kits
[kits()[name] for name in BUILT_IN]
print(len(reads))
from agent.runtime.colleagues import Colleagues
from agent.daemon import CannotStart
print(len(reads))
"""


def test_tables_are_read_once_and_only_for_a_former_name() -> None:
    done = subprocess.run([sys.executable, "-c", COUNT_READS], capture_output=True, timeout=60, check=False)
    assert (done.stdout.split(), done.stderr) == ([b"0", b"1"], b"")
