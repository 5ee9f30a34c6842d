"""Tests the refusals, the commit and the rollback of `kage protect`, with scripted agents and real files."""

import json
import os
import tomllib
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from agent.api.reports import AnswerReport
from agent.api.reports.configuration import ChangeReport
from agent.api.reports.mirrors import DiskDetails, MirrorDetails, MirrorOnNode
from agent.api.reports.operation_record import move_journal_path
from agent.api.requests.hosts import DataSize, DiskState, HostReport, Prepare, Revert, UnitState
from agent.cli.operate import recover
from agent.cli.parser import build_parser
from agent.cli.procedures import protect as handler
from agent.cli.setup import config
from agent.guided import claim, mirror_creation, steps
from agent.guided.hosts import directories, mirror_setup, system, writers
from agent.guided.hosts.tree_copy import TreeCopy
from agent.guided.outage import Outage
from agent.guided.steps import StepError
from agent.protect import cluster, command
from agent.protect.clients import exports
from agent.protect.cluster import BaseCluster
from agent.protect.data import abandonment, database, growth, migration, storage
from agent.protect.inspection import advice, application, discovery, jobs, preflight, trial
from agent.protect.standbys import compared, reobservation
from agent.protect.standbys.preparation import Preparation
from agent.readiness.jobs import schedules
from agent.terminal import exits
from recovery_kits.contract import Check
from recovery_kits.systemd import guard

UNIT, WORKER = "app.service", "worker.service"
CONFIG = '[cluster]\nname = "shop"\n[comm_path]\nmain = { a = "192.0.2.1", b = "192.0.2.2" }\n'
ACCEPTED = AnswerReport(accepted=True, text="")
APPLIED = ChangeReport(accepted=True, text="", outcome="applied")
REJECTED = ChangeReport(accepted=False, text="no quorum", outcome="rejected", refusals=[])
PENDING = ChangeReport(accepted=True, text="b has yet to restart", outcome="pending")
# The commands of the tests. `Site.run` replaces FIRST and SECOND with directories.
STATELESS = "protect app"
MIRRORED = "protect app --data FIRST --mirror /dev/disk/by-id/one"

cached_parser = cache(build_parser)


class KilledError(BaseException):
    """Stands for SIGKILL."""


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


class Agents:
    """The responses of the agents of a and b, as a client on a receives them."""

    def __init__(self, site):
        self.standby_jobs = []
        self._site = site
        self.text, self.owner, self.maintenance, self.records = CONFIG, "a", None, {}
        self.standings = {"a": "self", "b": "alive"}
        self.witnesses = []
        self.arbiter = None
        self.outcomes = {}  # The response to a change, by the text that it adds and whether it is a dry run.
        self.refusals = {}  # The reason for which a request of this name is refused.
        self.standby = UnitState(running=True)  # The state of every unit on b.
        self.standby_bytes, self.standby_has_move, self.standby_requests = 0, False, []
        self.disks = {node: DiskDetails(path="/dev/one", state="blank") for node in "ab"}
        self.in_sync, self.history, self.submitted = [], [], ""
        self.resource_state = "ISP"
        self._standby_before = self.standby

    @property
    def hierarchies(self):
        return tomllib.loads(self.text).get("hierarchy", {})

    def status(self):
        views = [
            SimpleNamespace(
                name=name,
                owner=self.owner,
                held=self.owner is None,
                maintenance=self.maintenance,
                nodes=dict.fromkeys(table["nodes"], SimpleNamespace(phase="running")),
                resources=[
                    SimpleNamespace(tag=tag, nodes={"a": SimpleNamespace(state=self.resource_state)})
                    for tag in table["resource"]
                ],
            )
            for name, table in self.hierarchies.items()
        ]
        nodes = [
            SimpleNamespace(
                name=name,
                standing=standing,
                witness=name in self.witnesses,
            )
            for name, standing in self.standings.items()
        ]
        return SimpleNamespace(
            cluster="shop",
            node="a",
            nodes=nodes,
            hierarchies=views,
            arbiter=self.arbiter,
            quorum="none",
            operations=self.operations(),
        )

    def config(self):
        return SimpleNamespace(text=self.text)

    def versions(self):
        texts = [*self.history, self.text]
        return [SimpleNamespace(number=number, text=text) for number, text in enumerate(texts, 1)]

    def config_change(self, _change):
        return APPLIED

    def apply_config(self, text, *, dry_run, **_):
        self.submitted = text
        for (words, is_preview), report in self.outcomes.items():
            if words in text and words not in self.text and is_preview == dry_run:
                return report
        if not dry_run:
            self.history.append(self.text)
            self.text = text
            self._site.events.append("apply")
        return APPLIED

    def operations(self):
        return [record for record in self.records.values() if record.is_open]

    def record_operation(self, record):
        self.records[record.hierarchy] = record
        return ACCEPTED

    def abandon_operation(self, name):
        self.records.pop(name, None)
        return ACCEPTED

    def mirror(self, _tag):
        nodes = {
            node: MirrorOnNode(standing="alive", in_sync=False, details=disk and MirrorDetails(disk=disk))
            for node, disk in self.disks.items()
        }
        return SimpleNamespace(nodes=nodes, in_sync=self.in_sync)

    def host(self, node, request):
        if node == "a":
            has_move = move_journal_path(self._site.state_dir, request.hierarchy).exists()
            return HostReport(has_unfinished_move=has_move)
        if isinstance(request, Prepare | Revert):
            self.standby_requests.append(type(request))
            if request.units and isinstance(request, Prepare):
                self._standby_before, self.standby = self.standby, UnitState(guarded=True)
            elif request.units:
                self.standby = self._standby_before
        return HostReport(
            error=self.refusals.get(type(request).__name__, ""),
            units=dict.fromkeys(request.units, self.standby),
            disk=self._site.disk,
            places={path: f"{path}.kept" for path in request.directories},
            sizes=dict.fromkeys(request.directories, DataSize(size_bytes=self.standby_bytes)),
            has_unfinished_move=self.standby_has_move,
            jobs=self.standby_jobs,
        )

    def maintain(self, _name, *, for_ms, why=""):
        if for_ms and "maintain" in self.refusals:
            return AnswerReport(accepted=False, text=self.refusals["maintain"])
        self.maintenance = SimpleNamespace(why=why, unheard=[], stops=False) if for_ms else None
        return ACCEPTED

    def bring_in_service(self, name, node):
        if "bring_in_service" in self.refusals:
            return AnswerReport(accepted=False, text=self.refusals["bring_in_service"])
        self.owner = node
        self._site.mounts[self._site.mirror] = self._site.mirror
        for tag in self.hierarchies[name]["resource"]:
            self.start_alone(tag)
        return ACCEPTED

    def take_out_of_service(self, _name):
        self.owner = None
        return ACCEPTED

    def start_alone(self, tag):
        resource = self._find_resource(tag)
        if "unit" in resource and self.owner == "a":
            for other in resource.get("depends_on", ()):
                self.start_alone(other)
            self._site.permits.add(resource["unit"])
            self._site.start(resource["unit"])
        elif resource.get("options") == "bind":
            self._site.mounts[Path(resource["mount_point"])] = Path(resource["device"])
        return ACCEPTED

    def stop_alone(self, tag, *, above):
        if self.owner is None:
            return AnswerReport(accepted=False, text="the hierarchy is not in service")
        self._site.stop([self._find_resource(tag)["unit"]])
        return ACCEPTED

    def _find_resource(self, tag):
        return next(table["resource"][tag] for table in self.hierarchies.values() if tag in table["resource"])


class Site:
    """The host a, on which app.service runs with the directories `first` and `second`.

    The files are real. systemd, the start guards and the mounts are simulated.
    """

    def __init__(self, folder, monkeypatch, capsys):
        self._monkeypatch, self._capsys = monkeypatch, capsys
        self.folder, self.state_dir, self.mirror = folder, folder / "state", folder / "mirror"
        self.first, self.second = folder / "first", folder / "second"
        self.agents, self.events = Agents(self), []
        self.running, self.guards, self.permits, self.mounts = {UNIT}, set(), set(), {}
        self.crashing, self.faults, self.findings, self.used = set(), {}, [], []
        self.disk = DiskState(path="/dev/disk/by-id/one", size_bytes=1 << 30, is_blank=True)
        self.has_private_mounts = False
        self.mirror.mkdir()
        for directory in (self.first, self.second):
            directory.mkdir()
            (directory / "rows").write_text("old")
        self._replace_agents()
        self._replace_host()

    def parse(self, words):
        words = words.replace("FIRST", str(self.first)).replace("SECOND", str(self.second))
        paths = [f"--socket={self.folder}/agent.sock", f"--state-dir={self.state_dir}"]
        return cached_parser().parse_args([*words.split(), *paths])

    def run(self, words, *, at_prompt=None):
        """Run a command, and return its exit code and its output. `at_prompt` precedes the confirmation."""
        self.events.clear()
        self.agents.standby_requests.clear()
        if words.startswith("recover"):
            code = recover.recover(self.parse(words))
        else:
            self._monkeypatch.setattr(steps, "_confirm", lambda *_: at_prompt())
            code = handler.protect(self.parse(words + " --yes" * (at_prompt is None)))
        return code, "".join(self._capsys.readouterr())

    def succeed(self, words, **options):
        code, output = self.run(words, **options)
        assert code == exits.OK, output
        return output

    def fail(self, words, **options):
        code, output = self.run(words, **options)
        assert code != exits.OK, output
        return output

    def refuse(self, words, **options):
        """Run a command that must fail before it changes anything, and return its output."""
        output = self.fail(words, **options)
        assert (self.events, self.agents.standby_requests) == ([], []), output
        return output

    def kill(self, words, owner, name):
        """Run a command until it calls a function."""
        self.before(owner, name, raising(KilledError))
        with pytest.raises(KilledError):
            self.run(words)

    def before(self, owner, name, action):
        """Run `action` before the next call of a function."""
        function = getattr(owner, name)

        def intercept(*arguments, **options):
            self._monkeypatch.setattr(owner, name, function)
            action()
            return function(*arguments, **options)

        self._monkeypatch.setattr(owner, name, intercept)

    def rows(self, directory):
        """Return the file that the application sees in one of its directories."""
        return self.mounts.get(directory, directory) / "rows"

    @property
    def has_journal(self):
        return move_journal_path(self.state_dir, "app").exists()

    @property
    def resources(self):
        return {
            tag: keys for item in self.agents.hierarchies.values() for tag, keys in item["resource"].items()
        }

    def start(self, unit):
        self.events.append(f"start {unit}")
        if unit not in self.crashing and (unit not in self.guards or unit in self.permits):
            self.running.add(unit)

    def stop(self, units):
        self.events += [f"stop {unit}" for unit in units]
        self.running -= set(units)
        return []

    def _run_program(self, *argv):
        unit = argv[-1]
        if "show" in argv:
            state = "active" if unit in self.running else "inactive"
            return f"Id={unit}\nLoadState=loaded\nActiveState={state}\nUnitFileState=disabled\nMainPID=0"
        if "start" in argv:
            self.start(unit)
        elif "stop" in argv:
            self.stop([unit])
        return ""

    def _build_kit(self, keys):
        async def quick_check():
            unit = keys.get("unit", keys["kit"])
            return Check.failed(self.faults[unit]) if unit in self.faults else Check.ok()

        async def restore():
            self.mounts[Path(keys["mount_point"])] = Path(keys["device"])

        async def remove():
            self.mounts.pop(Path(keys["mount_point"]), None)

        validate = AsyncMock(return_value=self.findings)
        kit = SimpleNamespace(
            kind=keys["kit"], validate=validate, quick_check=quick_check, restore=restore, remove=remove
        )
        return nullcontext((kit, None))

    def _create_mirror(self, _options):
        self.events.append("create mirror")
        self.mounts[self.mirror] = self.mirror
        self.agents.in_sync = ["a", "b"]
        self.agents.disks = dict.fromkeys("ab", DiskDetails(path="/dev/one", state="ok"))
        return exits.OK

    def _replace_agents(self):
        patch = self._monkeypatch.setattr
        for module in (abandonment, claim, cluster, config, recover):
            patch(module, "AgentClient", lambda *_: self.agents)
        patch(cluster, "JOIN_TIMEOUT_S", 0)
        patch(cluster, "MoveWatcher", Mock())
        patch(BaseCluster, "await_goal", lambda *_: None)
        patch(BaseCluster, "trial", lambda _, keys: self._build_kit(keys))
        patch(mirror_creation, "create_mirror", self._create_mirror)
        patch(storage, "INSPECTION_TIMEOUT_S", 0)
        patch(storage, "describe_full_resync", AsyncMock(return_value=""))
        patch(command, "report_result", lambda _, plan: print(*plan.closing_notes, end="") or exits.OK)
        patch(reobservation, "extend_plan", lambda _, plan: plan)

    def _replace_host(self):
        async def install_guard(_run, unit, _mounts):
            self.guards.add(unit)

        async def remove_guard(_run, *units):
            self.guards -= set(units)

        patch = self._monkeypatch.setattr
        modules = (
            application,
            database,
            discovery,
            exports,
            growth,
            migration,
            mirror_setup,
            preflight,
            storage,
        )
        for module in modules:
            patch(module, "mount_point", lambda _: self.mirror)
        for module in (directories, discovery):
            patch(module, "mounts_in", lambda path: [str(path)] * (path in self.mounts))
        for owner, names in (
            (advice, "describe_data_packages"),
            (advice.CodeProposals, "describe"),
            (discovery, "compare_entries data_entries"),
            (jobs, "describe_related_jobs"),
            (mirror_setup, "list_free_disks needs_mdadm_change"),
            (Outage, "_arrange_repetition"),
            (Preparation, "plan_steps"),
            (writers, "_find_holders _processes describe_private_mounts"),
            (os, "fsync"),
        ):
            for name in names.split():
                patch(owner, name, lambda *_, **__: [])
        patch(schedules, "ROOT", self.folder)
        patch(guard, "install_guard", install_guard)
        patch(guard, "remove_guard", remove_guard)
        patch(guard, "guard_files", lambda unit: [unit] * (unit in self.guards))
        patch(guard, "allow_start", lambda unit, *_: self.permits.add(unit))
        patch(guard, "forbid_start", self.permits.discard)
        patch(guard, "set_released", lambda *_, **__: None)
        patch(system, "run", self._run_program)
        patch(system, "stop_units", self.stop)
        patch(system, "POSTGRESQL_CONFIGS", self.folder / "postgresql")
        patch(mirror_setup, "describe_disk", lambda _: self.disk)
        patch(cluster, "Observer", MagicMock)
        patch(compared, "find_usage", lambda *_: (self.used, []))
        patch(trial, "SETTLE_S", 0)
        patch(trial, "POLL_INTERVAL_S", 0)
        patch(Path, "is_mount", lambda path: path in self.mounts)
        patch(Path, "samefile", lambda *_: not self.has_private_mounts)


@pytest.fixture
def site(tmp_path, monkeypatch, capsys):
    return Site(tmp_path, monkeypatch, capsys)


def test_running_unit_without_data_is_adopted_without_a_restart(site):
    assert "without a restart" in site.succeed(STATELESS)
    assert site.events == ["apply", "apply"]
    assert site.agents.hierarchies["app"]["nodes"] == ["a", "b"]
    assert not site.agents.standby.running


@pytest.mark.parametrize("guards", [set(), {UNIT}], ids=["unguarded", "guard of a deleted resource"])
def test_stopped_unit_runs_before_it_is_committed(site, guards):
    site.running, site.guards = set(), set(guards)
    state = []
    site.before(system, "start_unit", lambda: state.append(set(site.permits)))
    assert f"which starts {UNIT}" in site.succeed(STATELESS)
    assert (site.events[:2], site.running, state) == ([f"start {UNIT}", "apply"], {UNIT}, [guards])


def test_move_with_json_prints_only_the_plan(site, monkeypatch):
    monkeypatch.setattr(command, "report_result", lambda *_: exits.OK)
    assert json.loads(site.succeed(f"{MIRRORED} --json"))["steps"]
    assert site.rows(site.first).is_relative_to(site.mirror)
    assert (site.rows(site.first).read_text(), site.running, site.has_journal) == ("old", {UNIT}, False)


@pytest.mark.parametrize(
    ("options", "notes"),
    [
        ("", ["Without --check", "no virtual IP address"]),
        ("--check tcp://:80", ["no virtual IP address"]),
        ("--vip 192.0.2.10", ["Without --check"]),
    ],
)
def test_plan_notes_a_missing_check_and_a_missing_address(site, options, notes):
    output = site.succeed(f"{STATELESS} {options} --dry-run")
    assert [note for note in ("Without --check", "no virtual IP address") if note in output] == notes


@pytest.mark.parametrize("is_known", [False, True])
def test_used_files_are_configured_only_if_every_node_accepts_the_key(site, is_known):
    site.used = ["/etc/app.conf"]
    site.agents.outcomes = {} if is_known else {("uses =", True): REJECTED, ("uses =", False): REJECTED}
    site.succeed(STATELESS)
    assert site.agents.hierarchies["app"].get("uses") == (site.used if is_known else None)


@pytest.mark.parametrize(("node", "change"), [("a", "stopped on a"), ("b", "started on b")])
def test_plan_is_not_applied_if_a_unit_has_started_or_stopped_during_the_prompt(site, node, change):
    def wait():
        if node == "a":
            site.running.clear()
        else:
            site.agents.standby = UnitState(running=True)

    site.agents.standby = UnitState()
    assert f"{UNIT} has {change} since the plan was made" in site.refuse(MIRRORED, at_prompt=wait)
    site.running = {UNIT}
    site.succeed(MIRRORED, at_prompt=tuple)


def test_copied_data_is_committed_whatever_the_standby_has(site):
    site.kill(MIRRORED, trial, "set_mounted")
    site.agents.standby_bytes = 1 << 30
    site.succeed(MIRRORED, at_prompt=tuple)
    assert (site.rows(site.first).read_text(), site.running) == ("old", {UNIT})


def test_interrupted_move_is_resumed_only_with_the_same_directories(site):
    site.kill(MIRRORED, TreeCopy, "copy_idle")
    assert f"first complete it with: kage protect app --data {site.first}" in site.refuse(
        f"{MIRRORED} --data SECOND"
    )
    site.succeed(MIRRORED)
    assert site.rows(site.first).read_text() == "old"


def test_repeated_command_needs_a_standby_only_if_it_has_something_to_add(site):
    site.succeed(STATELESS)
    site.agents.standings["b"] = "lost"
    assert "Nothing needs to be changed" in site.succeed(STATELESS)
    assert "b is not reachable" in site.refuse(f"{STATELESS} --vip 192.0.2.10")
    site.agents.text = site.agents.history[-1]  # The hierarchy has no standby yet.
    assert "b is not reachable" in site.refuse(STATELESS)


def test_key_defaults_is_neither_written_nor_removed(site):
    site.succeed(STATELESS)
    assert "defaults" not in site.agents.hierarchies["app"]
    site.agents.text = site.agents.text.replace("[hierarchy.app]\n", '[hierarchy.app]\ndefaults = "0.6"\n')
    site.succeed(f"{STATELESS} --vip 192.0.2.10")
    assert site.agents.hierarchies["app"]["defaults"] == "0.6"


def test_address_is_added_to_a_protected_unit_without_preparing_the_standby_again(site):
    site.succeed(STATELESS)
    site.succeed(f"{STATELESS} --vip 192.0.2.10")
    assert (site.events, site.agents.standby_requests) == (["apply"], [])
    assert site.resources["app-ip"]["address"] == "192.0.2.10/32"


def test_rejected_commit_stops_only_the_units_that_the_command_has_started(site):
    site.agents.outcomes = {("app-service", False): REJECTED}
    assert "as it did before" in site.fail(f"{STATELESS} worker")
    assert site.events == [f"start {WORKER}", f"stop {WORKER}", f"start {UNIT}"]
    assert (site.running, site.agents.standby.running, site.agents.text) == ({UNIT}, True, CONFIG)


def test_rejected_commit_leaves_a_working_service_on_the_mirror_and_the_standby_stopped(site):
    site.agents.outcomes = {("app-service", False): REJECTED}
    assert "The newest data is on the mirror" in site.fail(MIRRORED)
    assert (site.running, site.first in site.mounts, site.has_journal) == ({UNIT}, True, True)
    assert site.agents.standby_requests == [Prepare]


@pytest.mark.parametrize(
    ("words", "state"), [(STATELESS, "The completed steps were kept"), (MIRRORED, "may not start at boot")]
)
def test_pending_commit_ends_the_command_and_is_not_rolled_back(site, words, state):
    site.agents.outcomes = {("app-service", False): PENDING}
    code, output = site.run(words)
    assert (code, "kage config wait" in output, state in output) == (exits.TIMED_OUT, True, True)
    assert (site.running, site.agents.standby_requests) == ({UNIT}, [Prepare])
    assert site.has_journal == (words == MIRRORED)


@pytest.mark.parametrize("words", [STATELESS, MIRRORED])
def test_failure_after_the_commit_does_not_start_the_standbys_own_instance(site, words):
    site.before(BaseCluster, "await_in_service", raising(StepError("a resource has failed")))
    assert "The completed steps were kept" in site.fail(words)
    assert (site.running, site.agents.standby_requests) == ({UNIT}, [Prepare])
    assert "app-service" in site.resources


def test_failure_before_the_move_restores_the_standby(site):
    site.agents.refusals = {"Prepare": "the unit does not stop"}
    output = site.fail(MIRRORED)
    assert "as it did before" in output
    assert "The mirror is kept for the next attempt" in output
    assert (site.agents.standby.running, f"stop {UNIT}" in site.events) == (True, False)


def test_rollback_of_a_move_leaves_a_stopped_unit_stopped(site):
    site.before(TreeCopy, "copy_idle", raising(OSError("the disk is full")))
    site.fail(MIRRORED.replace("app", "app worker"))
    assert (site.running, site.rows(site.first).read_text()) == ({UNIT}, "old")


def test_rollback_of_a_unit_that_joins_does_not_call_the_mirror_unused(site):
    site.succeed(MIRRORED)
    site.crashing = {WORKER}
    output = site.fail("protect worker --name app --data SECOND")
    assert ("as it did before" in output, "kage unprotect" in output) == (True, False)
    assert (site.running, site.rows(site.second)) == ({UNIT}, site.second / "rows")


@pytest.mark.parametrize("check", ["", "--check tcp://:80"])
def test_unit_that_exits_on_the_mirror_is_not_committed(site, check):
    site.before(trial, "set_mounted", lambda: site.crashing.add(UNIT))
    site.before(migration.Migration, "undo", site.crashing.clear)
    assert f"{UNIT} does not work after its start: it is not running" in site.fail(f"{MIRRORED} {check}")
    assert "app-service" not in site.resources
    assert (site.running, site.mounts.keys()) == ({UNIT}, {site.mirror})


def test_changed_copy_that_is_unavailable_is_not_replaced_with_the_original(site):
    def lose_mirror():
        site.rows(site.first).write_text("new")
        site.mirror.rename(site.folder / "elsewhere")
        raise StepError("the unit does not answer")

    site.before(trial, "_verify_unchecked", lose_mirror)
    assert "may have the newest data, and is not available here" in site.fail(MIRRORED)
    assert (site.events.count(f"stop {UNIT}"), site.has_journal) == (1, True)
    assert (list(site.first.iterdir()), site.agents.standby.running) == ([], False)


def test_copy_of_an_earlier_move_is_neither_mounted_nor_overwritten(site):
    (earlier := site.mirror / "directories/app-first-files").mkdir(parents=True)
    (earlier / "rows").write_text("earlier")
    assert f"{earlier} is left from an earlier move" in site.fail(MIRRORED)
    assert ((earlier / "rows").read_text(), site.rows(site.first).read_text()) == ("earlier", "old")
    assert f"stop {UNIT}" not in site.events


def report_another_device(monkeypatch, directory):
    """Make a directory and its entries appear to be on another filesystem, as after an unmount."""
    real_stat = Path.stat

    def stat(path, **options):
        info = real_stat(path, **options)
        if path in {directory, directory / "data.partial"}:
            return os.stat_result((*info[:2], info.st_dev + 1, *info[3:]))
        return info

    monkeypatch.setattr(Path, "stat", stat)


def test_copy_is_discarded_if_the_mirror_was_unmounted_meanwhile(site, monkeypatch):
    site.before(TreeCopy, "copy_idle", lambda: report_another_device(monkeypatch, site.mirror))
    assert "was unmounted while the data was being copied" in site.fail(MIRRORED)
    assert (site.running, (site.first / "rows").read_text()) == ({UNIT}, "old")
    assert "app-service" not in site.resources


def test_data_is_not_copied_to_a_bare_mount_point(site):
    site.before(storage.Storage, "mount_here", site.mounts.clear)
    assert f"{site.mirror} is not mounted on a" in site.fail(MIRRORED)
    assert (list(site.mirror.iterdir()), f"stop {UNIT}" in site.events) == ([], False)


def test_data_is_not_copied_if_the_mirror_cannot_come_to_this_node(site):
    site.agents.owner, site.agents.refusals = "b", {"bring_in_service": "the replica of a is not in sync"}
    assert "cannot move app to a: the replica of a is not in sync" in site.fail(MIRRORED)
    assert (list(site.mirror.iterdir()), f"stop {UNIT}" in site.events) == ([], False)


@pytest.mark.parametrize("words", [STATELESS, MIRRORED])
def test_unit_that_the_standby_lacks_is_refused(site, words):
    site.agents.standby = UnitState(exists=False)
    assert f"b: app-service: the unit {UNIT} does not exist" in site.refuse(words)


def test_timer_that_runs_only_on_the_standby_is_no_sign_of_its_data(site):
    site.running, site.agents.standby = set(), UnitState(running=True)
    assert f"{UNIT} runs on b and not on a" in site.refuse(MIRRORED)
    site.succeed("protect app.timer --data FIRST --mirror /dev/disk/by-id/one --dry-run")


@pytest.mark.parametrize(
    ("owner", "is_running", "data", "is_refused"),
    [
        ("b", True, "", True),
        ("b", False, "--data SECOND", True),
        ("b", False, "", False),
        ("a", True, "--data SECOND", False),
    ],
)
def test_unit_that_runs_or_has_data_here_joins_only_a_hierarchy_that_is_here(
    site, owner, is_running, data, is_refused
):
    site.succeed(MIRRORED)
    site.agents.owner, site.running = owner, {WORKER} if is_running else set()
    words = f"protect worker --name app {data}"
    if is_refused:
        assert "joining it would stop the service" in site.refuse(words)
    else:
        site.succeed(words)
        assert "worker-service" in site.resources


@pytest.mark.parametrize(
    ("running", "check", "is_refused"),
    [({UNIT}, "--check tcp://:80", True), (set(), "--check tcp://:80", False), ({UNIT}, "", False)],
)
def test_check_must_pass_before_the_plan_only_if_its_unit_runs(site, running, check, is_refused):
    site.running, site.faults = running, {UNIT: "connection refused"}
    code, output = site.run(f"{STATELESS} {check} --dry-run")
    assert (code != exits.OK, "connection refused" in output) == (is_refused, is_refused)


def test_private_mount_namespace_is_refused_only_for_a_move(site):
    site.has_private_mounts = True
    assert "private mount namespace" in site.refuse(MIRRORED)
    site.succeed(STATELESS)


@pytest.mark.parametrize(
    ("unit", "is_mounted", "is_deleted", "is_refused"),
    [
        ("app", True, False, True),
        ("app", False, True, True),
        ("app", True, True, False),
        ("worker", True, False, False),
    ],
    ids=["on the mirror", "mirror is elsewhere", "deleted from the mirror", "another unit"],
)
def test_unit_is_not_protected_again_without_the_data_that_it_has_left_on_the_mirror(
    site, unit, is_mounted, is_deleted, is_refused
):
    site.succeed(MIRRORED)
    site.agents.history.append(site.agents.text)
    site.agents.text, copy = site.agents.history[1], site.mounts.pop(site.first)
    if is_deleted:
        copy.rename(site.folder / "elsewhere")
    if not is_mounted:
        site.mounts.clear()
    code, output = site.run(f"protect {unit} --name app --dry-run")
    assert (code != exits.OK, "would run without the data" in output) == (is_refused, is_refused)


@pytest.mark.parametrize(
    ("error", "paths", "field"),
    [
        (HostReport(error="it is a link", hint="use the same directory"), ["/srv/app"], "data"),
        (HostReport(error="the agent does not respond"), ["/srv/app"], ""),
        (HostReport(error="systemctl is missing", hint="install it"), [], ""),
    ],
)
def test_failed_inspection_marks_the_data_field_only_if_a_directory_is_at_fault(
    site, monkeypatch, error, paths, field
):
    monkeypatch.setattr(site.agents, "host", lambda *_: error)
    moved = [application.Directory(path=path, copy="/mnt/app/files", tag="files") for path in paths]
    with pytest.raises(StepError) as raised:
        preflight.inspect_host(
            BaseCluster(site.parse(STATELESS)), application.Application(name="app", directories=moved), "b"
        )
    assert raised.value.field == field


def test_address_that_a_node_would_reject_is_refused_before_the_plan(site):
    site.succeed(STATELESS)
    site.agents.outcomes = {("app-ip", True): REJECTED}
    assert "not every node can run the service" in site.refuse(f"{STATELESS} --vip 192.0.2.10")


def test_unit_that_cannot_have_a_guard_gets_none_during_a_move(site):
    site.running.add("srv.mount")
    site.succeed(MIRRORED.replace("app", "app srv.mount"))
    assert (site.guards, site.permits) == ({UNIT}, {UNIT})


def test_export_that_cannot_work_is_refused_before_the_move(site):
    words = f"{MIRRORED} --vip 192.0.2.10 --export FIRST/missing=192.0.2.0/24"
    assert "correct --export" in site.refuse(words)


def test_unit_that_joins_adds_no_node_to_a_hierarchy_with_a_standby(site):
    site.succeed(STATELESS)
    site.agents.standings["c"] = "alive"
    site.succeed("protect worker --name app")
    assert site.agents.hierarchies["app"]["nodes"] == ["a", "b"]


def test_commit_is_refused_if_another_command_has_changed_the_hierarchy(site):
    def edit():
        site.agents.text = site.agents.text.replace('["a", "b"]', '["b", "a"]')

    site.before(trial, "start_and_verify", edit)
    assert "has changed since the plan was made" in site.fail(MIRRORED)
    assert "app-service" not in site.resources


def test_lack_of_room_is_refused_in_the_plan_and_again_before_the_copy(site, monkeypatch):
    full = SimpleNamespace(f_frsize=1_000, f_blocks=1_000, f_bavail=0, f_files=0, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda _: full)
    assert "has no room" in site.fail(MIRRORED)
    assert f"stop {UNIT}" not in site.events
    assert "has no room" in site.refuse(MIRRORED)


def add_writer(monkeypatch, *, may_stop=False):
    """Start a writer outside the units. With `may_stop`, it is tolerated until they have stopped."""
    holder = writers.Holder("a job writes", "", may_stop=may_stop)
    monkeypatch.setattr(writers, "_find_holders", lambda *_: [holder])
    monkeypatch.setattr(writers, "GRACE_S", 0)
    monkeypatch.setattr(writers, "POLL_INTERVAL_S", 0)


@pytest.mark.parametrize("may_stop", [False, True])
def test_writer_that_arrives_during_the_copy_keeps_the_original_in_place(site, monkeypatch, may_stop):
    site.before(TreeCopy, "copy_live", lambda: add_writer(monkeypatch, may_stop=may_stop))
    assert "its writes could be lost" in site.fail(MIRRORED)
    assert (f"stop {UNIT}" in site.events, site.first in site.mounts) == (may_stop, False)
    assert (site.running, (site.first / "rows").read_text()) == ({UNIT}, "old")


@pytest.mark.parametrize("may_stop", [False, True])
def test_rollback_does_not_unmount_a_copy_that_has_a_writer(site, monkeypatch, may_stop):
    site.kill(MIRRORED, trial, "_verify_unchecked")
    add_writer(monkeypatch, may_stop=may_stop)
    assert "its writes could be lost" in site.fail("recover app --abandon")
    assert (f"stop {UNIT}" in site.events, site.first in site.mounts) == (may_stop, True)


def record_flushes(site, monkeypatch):
    """Return a list that receives the application's rows in each flushed tree, at the time of the flush."""
    flushed, run = [], system.run

    def record(*argv):
        if "--file-system" in argv:
            flushed.extend(path.read_text() for path in Path(argv[-1]).rglob("rows"))
        return run(*argv)

    monkeypatch.setattr(system, "run", record)
    return flushed


def test_last_writes_are_flushed_before_a_copy_replaces_its_source(site, monkeypatch):
    flushed = record_flushes(site, monkeypatch)
    site.before(system, "stop_units", lambda: site.rows(site.first).write_text("before the stop"))
    site.kill(MIRRORED, trial, "start_and_verify")
    assert flushed == ["old", "before the stop"]
    site.rows(site.first).write_text("on the mirror")
    assert "was copied back" in site.succeed("recover app --abandon")
    assert (flushed[2:], (site.first / "rows").read_text()) == (["on the mirror"], "on the mirror")


def test_rollback_does_not_copy_an_unchanged_copy_back(site):
    inode = site.first.stat().st_ino
    site.kill(MIRRORED, trial, "start_and_verify")
    assert "was copied back" not in site.succeed("recover app --abandon")
    assert site.first.stat().st_ino == inode
