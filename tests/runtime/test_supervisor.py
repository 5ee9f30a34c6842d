"""Tests task supervision: a failed restartable task raises an alarm, and a failed critical task stops the
agent.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from agent.api.client import AgentClient
from agent.backups.service import BackupSchedule
from agent.comm.comm import Comm
from agent.comm.rpc import PeerUnavailableError
from agent.core.effects import Severity
from agent.core.enums import PeerStanding
from agent.daemon import agent as agent_module
from agent.daemon import composition
from agent.daemon import main as daemon
from agent.executor.factory import KitFactory
from agent.guided.unfinished_commands import UnfinishedCommands
from agent.health.diagnosis.monitor import DiagnosisMonitor
from agent.health.incidents.reporter import IncidentReporter
from agent.health.missed_addresses import MissedAddressMonitor
from agent.health.space.monitor import SpaceMonitor
from agent.health.waiting_clients import WaitingClientsMonitor
from agent.moves.client_paths.monitor import ClientPathMonitor
from agent.moves.client_paths.returns import MoveReturns
from agent.moves.move_targets import MoveTargets
from agent.moves.operations.records import OperationRecords
from agent.moves.planned_outages import PlannedOutages
from agent.notify.notifier import Notifier
from agent.pools.coordinator import Coordinator
from agent.pools.health_policies import HierarchyHealth
from agent.pools.override_sync import OverrideSync
from agent.readiness.certificates import CertificateMonitor
from agent.readiness.checker import Readiness
from agent.readiness.comparison.history import FileHistory
from agent.readiness.follow.standby import SettingsFollower
from agent.readiness.known_shortfalls import KnownShortfalls
from agent.readiness.outdated_data import OutdatedDataMonitor
from agent.readiness.store_check import StoreCheck
from agent.reconfig.apply import ConfigCoordinator
from agent.reconfig.rolling_restart import RollingRestart
from agent.runtime import supervisor
from agent.runtime.external import ExternalRequests
from agent.runtime.footprints import Footprints
from agent.runtime.notice_replication import NoticeReplicator
from agent.runtime.path_monitor import PathMonitor
from agent.runtime.self_fencing import SelfFenceTimers
from agent.runtime.supervisor import Job, Supervisor, restartable
from agent.server.backend.sequences import Sequences
from agent.server.backend.topology import TopologyCollector
from agent.services.account.monitor import AccountMonitor
from agent.services.account.name_collision import NameCollisionDetector
from agent.services.account.scheduled_events import ScheduledEventMonitor
from agent.services.account.unused_routes import UnusedRoutes
from agent.services.connections.flows import ReplicatedFlows
from agent.services.connections.tracker import ConnectionTracker
from agent.services.drills.cleanup import DrillCleanup
from agent.services.gateways import GatewayService
from agent.storage.notice_log import NoticeLog
from agent.storage.state import StateWriter
from tests.api.fake_agent import wait_until_listening
from tests.support.in_process_agent import (
    ME,
    PEER,
    make_agent,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.in_process_pair import DEAD_AFTER, running_pair
from tests.support.services import FakeClock, make_conditions
from tests.support.virtual_time import VirtualTime
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

RESTARTABLE: dict[str, tuple[object, str]] = {
    "notices": (NoticeLog, "run"),
    "notify": (Notifier, "run"),
    "history": (NoticeReplicator, "run"),
    "readiness": (Readiness, "run"),
    "client paths": (ClientPathMonitor, "run"),
    "backups": (BackupSchedule, "run"),
    "incidents": (IncidentReporter, "run"),
    "sequences": (Sequences, "run"),
    "returns": (MoveReturns, "run"),
    "boot": (agent_module, "report_end_of_boot"),
    "paths": (PathMonitor, "run"),
    "outages": (PlannedOutages, "run"),
    "shortfalls": (KnownShortfalls, "run"),
    "switchback": (MoveTargets, "run"),
    "aws": (KitFactory, "keep_warm"),
    "arbiter": (ExternalRequests, "warm_up"),
    "reload": (daemon, "_reload_on_change"),
    "rolling restart": (RollingRestart, "run"),
    "services": (daemon, "_serve"),
    "api": (composition, "serve"),
    "console api": (composition, "serve_console"),
    "configurations": (ConfigCoordinator, "run"),
    "announcements": (ScheduledEventMonitor, "run"),
    "cluster name check": (NameCollisionDetector, "run"),
    "topology": (TopologyCollector, "run"),
    "pools": (Coordinator, "run"),
    "drills": (DrillCleanup, "run"),
    "health": (HierarchyHealth, "run"),
    "flows": (ReplicatedFlows, "run"),
    "connections": (ConnectionTracker, "run"),
    "gateways": (GatewayService, "run"),
    "balancer overrides": (OverrideSync, "run"),
    "account drift": (AccountMonitor, "run"),
    "missed addresses": (MissedAddressMonitor, "run"),
    "waiting clients": (WaitingClientsMonitor, "run"),
    "unused routes": (UnusedRoutes, "run"),
    "store check": (StoreCheck, "run"),
    "diagnosis": (DiagnosisMonitor, "run"),
    "free space": (SpaceMonitor, "run"),
    "operations": (OperationRecords, "run"),
    "footprints": (Footprints, "run"),
    "unfinished commands": (UnfinishedCommands, "run"),
    "certificates": (CertificateMonitor, "run"),
    "outdated data": (OutdatedDataMonitor, "run"),
    "file history": (FileHistory, "run"),
    "settings": (SettingsFollower, "run"),
}


def failing_once(name: str, run: Callable[..., Coroutine[Any, Any, None]], runs: Counter[str]) -> Any:
    """Wrap `run` so that its first run in the job `name` is interrupted by an exception."""

    async def wrapped(*arguments: object) -> None:
        task = asyncio.current_task()
        assert task is not None
        is_job = task.get_name() == name
        runs[name] += is_job
        if not is_job or runs[name] > 1:
            return await run(*arguments)
        work = asyncio.create_task(run(*arguments))
        try:
            await asyncio.wait([work], timeout=0.05)
        finally:
            work.cancel()
        await asyncio.wait([work])
        raise RuntimeError("injected")

    return wrapped


async def assert_no_heartbeat_lost(comm: Comm) -> None:
    """Assert that `comm` has received every recent heartbeat of the agent under test.

    An overdue heartbeat counts as lost until it arrives, for example after a pause of this process. A
    heartbeat that is really lost counts for much longer than the 20 heartbeats that this function waits.
    """
    limit = comm.counters().heartbeats_heard + 20
    while any(path.loss_percent for path in comm.path_stats()[ME]):
        assert comm.counters().heartbeats_heard < limit, "a heartbeat was lost"
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("name", RESTARTABLE)
@on_loop
async def test_failed_restartable_task_raises_alarm_and_misses_no_heartbeat(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, runs = read_config(write_config(tmp_path, dead_after=DEAD_AFTER)), Counter[str]()
    declared, start = set[str](), Supervisor.start

    def record(self: Supervisor, group: asyncio.TaskGroup, *jobs: Job) -> list[asyncio.Task[None]]:
        declared.update(job.name for job in jobs if not job.is_critical)
        return start(self, group, *jobs)

    (tmp_path / "b").mkdir()
    peer = await make_agent(tmp_path / "b", config, PEER)
    async with running(peer):
        owner, method = RESTARTABLE[name]
        monkeypatch.setattr(owner, method, failing_once(name, getattr(owner, method), runs))
        monkeypatch.setattr(supervisor, "BACKOFF_S", (0.1,))
        monkeypatch.setattr(Supervisor, "start", record)
        agent, socket_path = await make_agent(tmp_path, config), tmp_path / "run" / "agent.sock"
        socket_path.parent.mkdir(exist_ok=True)
        reloader = daemon.build_reloader(agent)
        process = asyncio.create_task(daemon.run_agent(agent, reloader, asyncio.Queue(1), socket_path))
        try:
            await until(lambda: runs[name] == 2)
            heard = peer.comm.counters().heartbeats_heard
            await until(lambda: peer.comm.counters().heartbeats_heard > heard + 4)
            await wait_until_listening(socket_path)
            status = await asyncio.to_thread(AgentClient(socket_path).status)
            assert status.node == ME
            (alarm,) = (logged.notice for logged in notices_of_kind(agent, "duty-broke"))
            assert alarm.severity is Severity.ALARM
            assert alarm.phrase == {"id": "task-failed", "task": name, "why": "RuntimeError: injected"}
            await until(lambda: peer.context.cluster.peer_status(ME) is PeerStanding.ALIVE)
            await assert_no_heartbeat_lost(peer.comm)
            assert (
                not notices_of_kind(peer, "path-down")
                + notices_of_kind(peer, "peer-lost")
                + notices_of_kind(peer, "peer-left")
            )
            assert declared == set(RESTARTABLE), "every restartable task needs a case in this test"
        finally:
            agent.stop()
            await process


@pytest.mark.parametrize("owner", [Comm, StateWriter, SelfFenceTimers])
@on_loop
async def test_failed_critical_task_ends_agent(
    owner: type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_self: object) -> None:
        raise RuntimeError("injected")

    monkeypatch.setattr(owner, "run", fail)
    agent = await make_agent(tmp_path)
    with pytest.raises(ExceptionGroup) as ended:
        await agent.run()
    assert ended.group_contains(RuntimeError, match="injected")


@on_loop
async def test_failed_rpc_handler_raises_alarm_and_later_requests_are_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail() -> None:
        raise RuntimeError("injected")

    async with running_pair(tmp_path, write_config(tmp_path, dead_after=DEAD_AFTER).read_text()) as (a, b):
        with monkeypatch.context() as patched:
            patched.setattr(b.agent.readiness, "check", fail)
            with pytest.raises(PeerUnavailableError):
                await a.agent.readiness.check_peer(PEER)
        (alarm,) = notices_of_kind(b.agent, "duty-broke")
        assert alarm.notice.phrase["task"] == "rpc readiness"
        assert await a.coordinator.fetch_text(PEER) == b.agent.config.text
        b.agent.supervisor._failures.clear()  # The test expects this failure.


def test_repeated_failures_back_off_and_raise_one_alarm_per_series(monkeypatch: pytest.MonkeyPatch) -> None:
    virtual, starts, alarms = VirtualTime(), list[float](), list[float]()
    monkeypatch.setattr(supervisor, "time", FakeClock(lambda: virtual.now_s))

    async def fail() -> None:
        raise RuntimeError("injected")

    async def run() -> None:
        starts.append(virtual.now_s)
        if len(starts) == 7:
            await asyncio.sleep(1_000)
        if len(starts) < 8:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())

    async def supervise() -> None:
        async with asyncio.TaskGroup() as group:
            Supervisor(make_conditions(lambda *_: alarms.append(virtual.now_s))).start(
                group, restartable("job", run)
            )

    with asyncio.Runner(loop_factory=virtual.loop) as runner:
        runner.run(supervise())
    assert starts == pytest.approx([0, 1, 3, 8, 23, 83, 143, 1_144])
    assert alarms == pytest.approx([0, 1_143])


@on_loop
async def test_task_that_fails_while_cancelled_is_not_restarted() -> None:
    starts = list[None]()

    async def run() -> None:
        starts.append(None)
        try:
            await asyncio.Event().wait()
        finally:
            raise RuntimeError("injected")

    async with asyncio.TaskGroup() as group:
        (task,) = Supervisor(make_conditions()).start(group, restartable("job", run))
        await until(lambda: starts)
        task.cancel()
    assert task.cancelled()
    assert len(starts) == 1


@on_loop
async def test_services_end_before_aws_sessions_are_closed(tmp_path, monkeypatch):
    agent = await make_agent(tmp_path, read_config(write_config(tmp_path, dead_after=DEAD_AFTER)))
    has_started = asyncio.Event()
    is_closed = asyncio.Event()
    calls_after_close = []
    close = agent.external.close

    async def close_and_linger():
        await close()
        is_closed.set()
        await asyncio.sleep(0.05)  # The store is closed next, and that waits for the disk.

    async def call_when_closed(_monitor):
        has_started.set()
        await is_closed.wait()
        calls_after_close.append("a call would fail with NoThread")

    monkeypatch.setattr(AccountMonitor, "run", call_when_closed)
    monkeypatch.setattr(agent.external, "close", close_and_linger)
    socket_path = tmp_path / "run" / "agent.sock"
    socket_path.parent.mkdir(exist_ok=True)
    reloader = daemon.build_reloader(agent)
    process = asyncio.create_task(daemon.run_agent(agent, reloader, asyncio.Queue(1), socket_path))
    await has_started.wait()
    agent.stop()
    await process
    assert is_closed.is_set()
    assert calls_after_close == []
