"""`kage agent`: puts the agent's parts together and runs them until a signal ends them."""

# ruff: noqa: PLC0415

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import logging
import signal
import socket
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from agent import version
from agent.comm import keys
from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.config.resolve.workers import is_worker, seen_by
from agent.core.ids import NodeId
from agent.executor.factory import KitBroken
from agent.reconfig.history import HISTORY, ConfigHistory
from agent.reconfig.joint_restart import JointRestart
from agent.reconfig.key_reload import KeyFile
from agent.reconfig.reload import READ_LIMIT_S, Reloader
from agent.reconfig.rolling_restart import RollingRestart
from agent.reconfig.startup import Contradiction, StartupConfig, begin_with, begin_with_keys
from agent.reconfig.validation import ChangeValidator
from agent.runtime.agent import Agent
from agent.runtime.supervisor import Job, critical, restartable
from agent.storage.state import StoreError
from agent.system import log, sd_notify
from agent.system.blocking import Disk
from agent.system.hostname import this_node
from agent.system.instance_lock import AlreadyInUse, only_agent, say_back_soon
from agent.system.memory import give_back_large_blocks
from agent.system.realtime import take_precedence
from agent.system.text import plain
from recovery_kits.linux.sockets import holders

if TYPE_CHECKING:
    from agent.api.routes.backend import Backend
    from agent.api.views.services import Services

LEAVE_WITHIN_S = 8.4  # once told to end; then the process ends anyway, showing where it stood
LET_GO_S = 1.5  # for what is left, once the agent has ended
LOADED_WITHIN_S = 6.0  # for a module that is being loaded when the agent ends
KEEP_AGAIN_S = 60.0  # while the disk doesn't take what is in force
READY_WITHIN_S = 20.0  # though the arbiter can't be asked yet

_log = logging.getLogger(__name__)


class CannotStart(Exception):
    """The agent can't run with what it was given; says why and what to do."""


def run(config_path: Path, node: str | None, state_dir: Path, runtime_dir: Path) -> int:
    """Run the agent; the process's exit code: 0 ended cleanly, 1 it broke, 2 it can't start."""
    log.begin()
    give_back_large_blocks()
    try:
        with only_agent((state_dir, runtime_dir)):
            installed = version()
            beginning = begin_with(config_path, state_dir, installed, partial(_seen_here, node=node))
            config = beginning.config
            me = _who_am_i(config, node)
            keyring = begin_with_keys(config, state_dir)
            open_agent = partial(
                Agent.open,
                me,
                config,
                keyring,
                state_dir=state_dir,
                runtime_dir=runtime_dir,
                version=installed,
            )
            return _run_to_the_end(open_agent, beginning, runtime_dir / "agent.sock")
    except (
        *(ConfigError, Contradiction, CannotStart, keys.KeyFileError),
        *(AlreadyInUse, KitBroken, StoreError),
    ) as error:
        return _refuse(str(error))
    except OSError as error:
        return _refuse(_where_and_why(error))


def build_reloader(agent: Agent, beginning: StartupConfig | None = None) -> Reloader:
    """Construct the services that change this node's configuration and keys."""
    context, disk = agent.context, Disk(READ_LIMIT_S)
    book = ConfigHistory(agent.state_dir / HISTORY, agent.me)
    return Reloader(
        context,
        agent,
        disk,
        judge=ChangeValidator(
            context, agent.node, disk, beginning=beginning, build_kits=agent.try_on, notices=agent.notices.all
        ),
        key_file=KeyFile(context, agent.comm, disk),
        renewal=RollingRestart(context, agent.node, JointRestart(context, agent.node.parts, agent), book),
        book=book,
        beginning=beginning,
    )


def build_services(agent: Agent, reloader: Reloader) -> Services:
    """Construct the remaining services, each with only the capabilities that it needs.

    The imports are local because the first heartbeat must not wait for them.
    """
    from agent.api.views.drills import Drills
    from agent.api.views.services import Services
    from agent.reconfig.apply import ConfigCoordinator
    from agent.reconfig.drift import Unlike
    from agent.services.approvals import Tasks
    from agent.services.drill_store import DrillBook
    from agent.services.drills import Drilling, Faults
    from agent.services.explain import Explaining
    from agent.services.health_policies import HierarchyHealth
    from agent.services.name_collision import OnlyCluster
    from agent.services.pools.coordinator import Coordinator
    from agent.services.pools.cpu_usage import Usage
    from agent.services.pools.worker import WorkerDuty
    from agent.services.scheduled_events import Announcements
    from agent.services.what_if import Planning

    context, outside = agent.context, agent.outside
    announcements, health = Announcements(context), HierarchyHealth(context, agent.consumption, agent.feed)
    pools = (
        WorkerDuty(
            context,
            activate=reloader.take_up,
            run_program=agent.run_program,
            consumption=agent.consumption,
            usage=Usage(),
        )
        if is_worker(agent.me, agent.config)
        else Coordinator(context)
    )
    faults = Faults(
        fence_this_node=agent.fence_this_node,
        drop_path=agent.comm.deafen,
        fail_resource=agent.pretences.fail,
        depart=agent.feed,
    )
    return Services(
        reloader=reloader,
        applying=ConfigCoordinator(context, reloader, Unlike(context, agent.feed)),
        announcements=announcements,
        only_cluster=OnlyCluster(context, outside.arbiter, outside.warm, lambda: agent.keyring.ids),
        pools=pools,
        health=health,
        tasks=Tasks(context, announcements.open, pools.open, health.open),
        explaining=Explaining(context),
        planning=Planning(context, agent.history.known, agent.comm.incarnation),
        drills=Drills(context, Drilling(context, faults), DrillBook(context), agent.notices.add),
    )


def build_backend(agent: Agent, services: Services) -> Backend:
    """Construct what the API's routes use."""
    from agent.api.routes.backend import Backend
    from agent.api.routes.core_commands import CoreCommands
    from agent.api.views.facade import Facade
    from agent.api.views.source import ReportSource

    source = ReportSource(
        me=agent.me,
        version=agent.version,
        node=agent.node,
        comm=agent.comm,
        notices=agent.notices,
        history=agent.history,
        readiness=agent.readiness,
        get_config=lambda: agent.config,
        progress_of=agent.progress_of,
        missing_protections=lambda: agent.lifeline.troubles,
        failing_tasks=agent.supervisor.failing,
    )
    core = CoreCommands(agent.context, agent.feed)
    return Backend(reports=Facade(source, services), core=core, services=services)


class _Signals:
    """Records the signals that arrive, also those that arrive before the agent exists."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.stop = asyncio.Event()
        self.changes = asyncio.Queue[bool](1)  # did an operator ask for it?
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._terminate)
        loop.add_signal_handler(signal.SIGHUP, lambda: _put_one(self.changes, asked=True))  # systemctl reload

    def _terminate(self) -> None:
        faulthandler.dump_traceback_later(LEAVE_WITHIN_S, exit=True)
        self.stop.set()


def _run_to_the_end(
    open_agent: Callable[[], Awaitable[Agent]], beginning: StartupConfig, socket_path: Path
) -> int:
    try:
        with asyncio.Runner() as runner:
            signals = _Signals(runner.get_loop())
            agent = runner.run(_open(open_agent))
            reloader = build_reloader(agent, beginning)
            try:
                runner.run(_run(agent, reloader, signals, socket_path))
            except ExceptionGroup as group:
                _say_why(agent, group)  # at once: the process may be ended while it waits for a thread
                return 1
        if reloader.renewal.comes_back:
            say_back_soon(socket_path.parent)
            reloader.renewal.finish()  # within LET_GO_S: a disk that hangs keeps no agent from its next life
    finally:
        faulthandler.cancel_dump_traceback_later()
    return 0


def _say_why(agent: Agent, group: ExceptionGroup[Exception]) -> None:
    """Log what broke; raises CannotStart or OSError if the agent couldn't start."""
    leaves = list(dict.fromkeys(_leaves(group)))
    if not agent.running.is_set() and all(isinstance(leaf, OSError) for leaf in leaves):
        if taken := _who_has_the_ports(agent):
            raise CannotStart(taken) from None
        raise leaves[0] from None
    for leaf in leaves:
        _log.critical("the agent ends: %s", leaf, exc_info=leaf)


async def _open(open_agent: Callable[[], Awaitable[Agent]]) -> Agent:
    for refused in take_precedence():
        _log.info("running without %s", refused)
    try:
        return await open_agent()
    except BaseException:
        faulthandler.dump_traceback_later(LET_GO_S, exit=True)  # a hung disk must not keep the process
        raise


async def _run(agent: Agent, reloader: Reloader, signals: _Signals, socket_path: Path) -> None:
    async def stop_on_signal() -> None:
        await signals.stop.wait()
        agent.stop()

    try:
        await run_agent(agent, reloader, signals.changes, socket_path, critical("signals", stop_on_signal))
    finally:
        # A kit that ignores its end, or a disk that hangs, can't keep the process.
        faulthandler.dump_traceback_later(LET_GO_S, exit=True)


async def run_agent(
    agent: Agent, reloader: Reloader, changes: asyncio.Queue[bool], socket_path: Path, *jobs: Job
) -> None:
    """Run the agent, its services and `jobs` until the agent is stopped or a critical task fails."""
    async with asyncio.TaskGroup() as group:
        beside = agent.supervisor.start(
            group,
            *jobs,
            critical("systemd", partial(_tell_systemd, agent)),
            restartable("services", partial(_serve, agent, reloader, socket_path)),
            restartable("reload", partial(_reload_on_change, agent, reloader, changes)),
            restartable("rolling restart", reloader.renewal.run),
        )
        await agent.run()
        sd_notify.notify("STOPPING=1")
        for task in beside:
            task.cancel()


async def _serve(agent: Agent, reloader: Reloader, socket_path: Path) -> None:
    """Second: heartbeats don't wait for what a web server takes to load, a third of a start."""
    await agent.running.wait()
    await _load("agent.api.views.facade")
    await _load("agent.api.server")
    from agent.api.server import serve, serve_console

    services = build_services(agent, reloader)
    backend, runtime = build_backend(agent, services), socket_path.parent
    console = runtime.with_name(f"{runtime.name}-console")
    jobs = [
        restartable("api", partial(serve, backend, socket_path)),
        restartable("console api", partial(serve_console, backend, console)),
        restartable("configurations", services.applying.run),
        restartable("announcements", services.announcements.run),
        restartable("only cluster", services.only_cluster.run),
        restartable("pools", services.pools.run),
    ]
    if not is_worker(agent.me, agent.config):  # whoever plans looks after the instances there
        jobs.append(restartable("health", services.health.run))
    async with asyncio.TaskGroup() as group:
        agent.supervisor.start(group, *jobs)


async def _load(module: str) -> ModuleType:
    """Beside the loop. An agent that ends meanwhile waits: on a busy machine it outlasts LET_GO_S."""
    loading = asyncio.get_running_loop().run_in_executor(None, import_module, module)
    try:
        return await asyncio.shield(loading)
    finally:
        await asyncio.wait((loading,), timeout=LOADED_WITHIN_S)


async def _tell_systemd(agent: Agent) -> None:
    """Whoever restarts one agent after the other waits for READY: until then this one may need its peer."""
    await agent.running.wait()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(READY_WITHIN_S):
            await agent.outside.warm.wait()
    sd_notify.notify("READY=1")
    await sd_notify.feed_watchdog(lambda: agent.works)


async def _reload_on_change(agent: Agent, reloader: Reloader, changes: asyncio.Queue[bool]) -> None:
    await agent.running.wait()
    watching = await _load("agent.reconfig.file_watcher")
    with contextlib.ExitStack() as stack:
        for path in (agent.config.source, agent.config.key_file):
            stack.enter_context(watching.ConfigWatch(path, lambda: _put_one(changes)))
        await reloader.begin()  # the files may have changed since they were read
        while True:
            try:
                async with asyncio.timeout(KEEP_AGAIN_S if reloader.unkept else None):
                    asked = await changes.get()
            except TimeoutError:
                await reloader.keep()
            else:
                await (reloader.reload() if asked else reloader.changed())


def _who_has_the_ports(agent: Agent) -> str:
    """Which comm path's port another program has; "" if none."""
    for path in agent.config.paths:
        address = str(path.addresses[agent.me])
        for each in holders(address, path.port):
            return f"{address} port {path.port} belongs to {each}: end that program, or set cluster.port"
    return ""


def _put_one(changes: asyncio.Queue[bool], *, asked: bool = False) -> None:
    if changes.full():
        asked = changes.get_nowait() or asked
    changes.put_nowait(asked)


def _who_am_i(config: Config, node: str | None) -> NodeId:
    me = this_node(config.cluster.nodes, node)
    if me is None:
        name, known = node or socket.gethostname(), ", ".join(config.cluster.nodes)
        raise CannotStart(
            f"{config.source}: no node is called {name!r} (there are: {known}); "
            "name this machine so, or say which one it is: kage agent --node NAME"
        )
    return me


def _seen_here(config: Config, node: str | None) -> Config:
    """As the agent of this machine goes by it."""
    me = this_node([*config.cluster.nodes, *config.guests], node)
    return config if me is None else seen_by(me, config)


def _refuse(why: str) -> int:
    print(plain(why), file=sys.stderr)  # noqa: T201 (before there is a log)
    return 2


def _where_and_why(error: OSError) -> str:
    return ": ".join(str(part) for part in (error.filename, error.strerror or error) if part)


def _leaves(group: ExceptionGroup[Exception]) -> list[Exception]:
    return [
        leaf
        for each in group.exceptions
        for leaf in (_leaves(each) if isinstance(each, ExceptionGroup) else [each])
    ]
