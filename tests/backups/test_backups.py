"""The agent's backup schedule: which node does what and when, and which results raise the alarm."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from agent.api.reports.backup_view import Backup
from agent.backups import service as backups
from agent.backups.peer_lists import BackupList
from agent.backups.service import BackupSchedule, PassReport
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.tables import BackupTable
from agent.core.enums import Phase
from agent.daemon.agent import Agent
from recovery_kits.contract import CommandFailed
from recovery_kits.registry import kits
from tests.backups.snapshot_config import CONFIG
from tests.support.services import FakeClock, make_context
from tests.support.virtual_cluster import cluster_toml, simulate
from tests.support.virtual_time import VirtualTime

HOUR_S, DAY_S = 3_600, 86_400
MIDNIGHT = 20_006 * DAY_S  # A multiple of a week.
STORAGE = CONFIG.format(region="ap-northeast-1", first="/dev/sdf", second="/dev/sdf")
APPLICATION = """
[hierarchy.groupware.resource.fs]
kit = "filesystem"
depends_on = ["mirror-dir1"]
device = "/dev/md/mirror-dir1"
mount_point = "/data"
type = "xfs"
[hierarchy.groupware.resource.db]
kit = "systemd"
depends_on = ["fs"]
unit = "db.service"
[hierarchy.groupware.backup]
every = "24h"
"""
WITHOUT_MIRROR = """
[hierarchy.web]
nodes = ["db-01"]
backup.every = "1h"
resource.web = { kit = "systemd", unit = "web.service" }
"""


def backup(taken_s, state="complete", **fields):
    return Backup(
        id=f"snap-{taken_s}",
        hierarchy="groupware",
        region="r",
        snapshots={},
        **{"taken_time": MIDNIGHT + taken_s, "state": state, "scheduled": True, **fields},
    )


class Node:
    """One node's schedule in virtual time, whose child processes return `report` or raise `error`."""

    def __init__(self, me="db-01", keys=""):
        self.report, self.error, self.test_error = PassReport(backups={"backup": [backup(0)]}), None, None
        self.passes, self.tests, self.events = [], [], []
        self.in_service, self.maintenance = {"mirror-dir1", "fs", "db"}, None
        config = parse(STORAGE + APPLICATION + keys, Path("cluster.toml"), kits())
        self.local = local = SimpleNamespace(
            spec=config.cluster.hierarchies[0], phase=Phase.RUNNING, held=False
        )
        cluster = SimpleNamespace(
            local_hierarchies=lambda: {"groupware": local},
            owner_of=lambda _: "db-01",
            alive_peers=lambda: ["db-01", "db-02"],
            resources_in_service=lambda: self.in_service,
            hierarchy_maintenance=lambda _: self.maintenance,
            node_maintenance=lambda _: None,
        )
        self.loop = VirtualTime().loop()
        clock = FakeClock(self.loop.time, MIDNIGHT)
        self.context = make_context(
            me,
            config,
            cluster=cluster,
            clock=clock,
            rpc=Mock(),
            emit=lambda _, level, text: self.events.append(text["id"]),
        )
        self.service = BackupSchedule(self.context, self.child)
        self.task = self.loop.create_task(self.service.run(Path("/socket")))

    async def child(self, *argv, env):
        is_test = "--test" in argv
        self.tests.append(argv[4:]) if is_test else self.passes.append(argv[-1])
        if error := self.test_error if is_test else self.error:
            raise error
        if is_test:
            found = self.report.backups["backup"]
            found[0] = msgspec.structs.replace(found[0], tested_time=MIDNIGHT, test_passed=self.passes_test)
        return msgspec.json.encode(self.report).decode()

    def wait(self, seconds):
        """Let time pass, and return the active conditions."""
        self.loop.run_until_complete(asyncio.sleep(seconds))
        assert not self.task.done(), self.task.exception()
        return [found.text["id"] for found in self.context.conditions.active()]


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(backups, "TICK_S", 60.0)
    nodes = []
    yield lambda *arguments, **options: nodes.append(Node(*arguments, **options)) or nodes[-1]
    for node in nodes:
        node.task.cancel()
        node.loop.run_until_complete(asyncio.wait([node.task]))
        node.loop.close()


def test_idle_schedule_runs_hourly_and_alarms_only_after_the_margin(start):
    node = start()
    assert node.wait(DAY_S - 1) == []
    assert node.passes == ["lead"] * 24
    assert node.wait(6 * HOUR_S - 600) == []
    assert node.wait(1_200) == ["backup-overdue"]
    node.report.backups["backup"].insert(0, backup(DAY_S + 6 * HOUR_S))
    assert node.wait(400) == []
    assert node.events == ["backup-overdue", "backup-resumed"]


def test_stopped_hierarchy_is_not_overdue_and_has_time_to_catch_up(start):
    node = start()
    node.local.phase, node.local.held = Phase.STOPPED, True
    assert (node.wait(2 * DAY_S - 1), node.passes) == ([], ["tidy"] * 48)
    node.local.phase, node.local.held = Phase.RUNNING, False
    assert (node.wait(300), node.passes[-1]) == ([], "lead")


def test_one_failure_is_retried_silently_and_the_alarm_lasts_until_a_success(start):
    node = start(keys='copy_to = "ap-northeast-3"')
    node.report = PassReport(backups={"backup": [backup(0)], "copy": []}, errors={"copy": "the key"})
    assert (node.wait(121), len(node.passes)) == ([], 1)
    assert node.wait(60) == ["backup-copy-failed"]
    node.report.errors, node.report.backups["copy"] = {}, [backup(0, "pending")]
    assert node.wait(HOUR_S) == ["backup-copy-failed"]
    node.report.backups["copy"] = [backup(1, "pending"), backup(0)]
    assert node.wait(400) == []


def test_copy_that_never_completes_is_overdue(start):
    node = start(keys='copy_to = "ap-northeast-3"')
    node.report.backups = {"backup": [backup(0)], "copy": [backup(-35 * HOUR_S, "pending")]}
    assert node.wait(HOUR_S - 300) == []
    assert node.wait(900) == ["backup-copy-overdue"]


@pytest.mark.parametrize("error", [CommandFailed(["python"], 1, "MemoryError"), TimeoutError()])
def test_child_that_dies_or_hangs_raises_the_alarm(start, error):
    node = start()
    node.error = error
    assert node.wait(300) == ["backup-failed"]


@pytest.mark.parametrize("state", [{"maintenance": object()}, {"in_service": {"mirror-dir1", "fs"}}])
def test_no_backup_is_taken_in_maintenance_or_during_a_restore(start, state):
    node = start()
    vars(node).update(state)
    node.wait(300)
    assert node.passes == ["tidy"]


def test_standby_tests_one_backup_per_interval_and_the_next_after_a_failure(start):
    node = start("db-02", 'test_every = "168h"\ntest_command = "-x"')
    found, node.passes_test = node.report.backups["backup"], False
    assert node.wait(2 * HOUR_S) == ["backup-test-failed"]
    arguments = "--socket /socket mirror restore groupware --test --backup snap-0 --command=-x"
    assert (set(node.passes), node.tests) == ({"watch"}, [tuple(arguments.split())])
    node.passes_test = True
    for day in (1, 6):
        found.insert(0, backup(day * DAY_S))
        assert (node.wait(2 * HOUR_S), len(node.tests)) == ([], 2)
    found.insert(0, backup(7 * DAY_S))
    node.test_error = CommandFailed(["python"], 1, "kage: UnauthorizedOperation")
    assert node.wait(HOUR_S + 300) == ["backup-test-error"]


@pytest.mark.slow
def test_schedule_follows_a_failover_and_its_alarm_does_not_prevent_one(monkeypatch):
    passes = []

    async def child(agent, *argv, env):
        passes.append((agent.me, argv[-1]))
        return msgspec.json.encode(PassReport(errors={"backup": "denied"})).decode()

    async def scenario(cluster):
        a, b = cluster["a"], cluster["b"]
        await cluster.start(cluster_toml("ab", preset="conservative"))
        await cluster.until(lambda: bool(a.notices("backup-missing")), 120, what="the alarm")
        assert set(passes) == {("a", "lead"), ("b", "watch")}
        assert (a.status().conditions[-1].state, b.status().conditions) == ("degraded", [])
        assert (await a.kage("ready")).code == 0
        a.power_off()
        await cluster.until(lambda: ("b", "lead") in passes, 90, what="a pass of the new owner")

    schedules = {"app": BackupTable(every_ms=DAY_S * 1_000)}
    monkeypatch.setattr("agent.config.resolve.hierarchies.backup_schedules", lambda _: schedules)
    monkeypatch.setattr(Agent, "run_program", child)
    simulate(scenario)


@pytest.mark.slow
def test_standby_that_has_no_list_reports_the_backups_of_the_owner(monkeypatch):
    async def child(agent, *argv, env):
        found = {"backup": [backup(0)]} if agent.me == "a" else {}
        return msgspec.json.encode(PassReport(backups=found)).decode()

    async def scenario(cluster):
        a, b = cluster["a"], cluster["b"]
        await cluster.start(cluster_toml("ab", preset="conservative"))
        await cluster.until(lambda: bool(a.services.backups.backups()), 120, what="the owner's pass")
        assert b.services.backups.backups() == []
        assert await b.call(b.services.backups.cluster_backups()) == [backup(0)]

    schedules = {"app": BackupTable(every_ms=DAY_S * 1_000)}
    monkeypatch.setattr("agent.config.resolve.hierarchies.backup_schedules", lambda _: schedules)
    monkeypatch.setattr(Agent, "run_program", child)
    simulate(scenario)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (APPLICATION.replace('"24h"', '"1min"'), "backup.every"),
        (APPLICATION + "keep = 0", "backup.keep"),
        (APPLICATION + 'at = "3am"', "a time of day"),
        (APPLICATION.replace('"24h"', '"7h"') + 'at = "03:00"', "would drift"),
        (APPLICATION.replace('"24h"', '"15min"') + "keep_days = 365", "more than 3000 backups"),
        (APPLICATION + 'test_command = "true"', "no test is scheduled"),
        (
            WITHOUT_MIRROR,
            "only mirrors can be backed up",
        ),
    ],
)
def test_invalid_schedule_is_rejected(text, problem):
    with pytest.raises(ConfigError, match=problem):
        parse(STORAGE + text, Path("cluster.toml"), kits())


@pytest.mark.parametrize(("peer_age_s", "expected"), [(1, [0, 50]), (DAY_S, [0])])
def test_standby_reports_the_most_recent_list_of_any_node(start, peer_age_s, expected):
    standby = start("db-02")
    standby.wait(600)
    listed = BackupList(
        hierarchy="groupware", step="backup", age_s=peer_age_s, backups=[backup(0), backup(50)]
    )
    standby.context.rpc.call_all = AsyncMock(return_value=({"db-01": [listed]}, {}))
    found = standby.loop.run_until_complete(standby.service.cluster_backups())
    assert found == [backup(taken_s) for taken_s in expected]
    (method, serve), _ = standby.context.rpc.register.call_args
    (own,) = method.response.decode(method.response.encode(standby.loop.run_until_complete(serve(None))))
    assert own.backups == [backup(0)]
    assert 1 < own.age_s <= 600
