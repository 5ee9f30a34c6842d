"""The process of `kage agent`: starts the agent, handles its signals, and runs it until shutdown."""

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

from agent import version
from agent.comm import keys
from agent.config.errors import ConfigError
from agent.config.local_node import local_node, named_node
from agent.config.model import Config
from agent.config.redaction import redact
from agent.config.resolve.workers import config_for_node
from agent.core.ids import NodeId
from agent.daemon.agent import Agent
from agent.executor.factory import KitCreationError
from agent.readiness.follow.staging import StagedSets
from agent.reconfig.history import HISTORY_FILE, ConfigHistory
from agent.reconfig.key_reload import KeyFile
from agent.reconfig.reload import READ_TIMEOUT_S, Reloader
from agent.reconfig.rolling_restart import RollingRestart
from agent.reconfig.startup import (
    MissingHierarchyError,
    StartupConfig,
    select_startup_config,
    select_startup_keys,
)
from agent.reconfig.validation import ChangeValidator
from agent.runtime.platform import REAL_PLATFORM, Platform
from agent.runtime.supervisor import Job, critical, restartable
from agent.storage.node_name import read_node_name, save_node_name
from agent.storage.state import StoreError
from agent.system import log
from agent.system.blocking import DiskRunner
from agent.system.files.instance_lock import DirectoryInUseError, lock_directories, mark_restarting
from agent.system.imports import complete_imports
from agent.system.processes.memory import tune_malloc
from agent.system.processes.realtime import enable_realtime
from agent.system.systemd import sd_notify
from agent.system.text import sanitize
from agent.system.threads import STARTER, ThreadPool
from recovery_kits.linux.sockets import port_holders

# This long after SIGTERM or SIGINT, or the last extension, the process dumps its stack traces and exits.
SHUTDOWN_TIMEOUT_S = 8.4
EXTEND_INTERVAL_S = 1.0  # the interval at which an agent that waits to stop extends its shutdown timeouts
CLEANUP_TIMEOUT_S = (
    1.5  # the time for cleanup after the agent has stopped, before the process is forced to exit
)
IMPORT_TIMEOUT_S = 6.0  # the time that a stopping agent waits for an import in progress
SAVE_RETRY_S = 10.0  # the interval between attempts to save or reload the configuration after a disk error
READY_TIMEOUT_S = 20.0  # After this time, systemd is sent READY even if the arbiter is not available yet.

_log = logging.getLogger(__name__)


class StartupError(Exception):
    """The agent cannot start with its configuration or arguments. The message gives the cause and the fix."""


def run(
    config_path: Path,
    node: str | None,
    state_dir: Path,
    runtime_dir: Path,
    *,
    platform: Platform = REAL_PLATFORM,
) -> int:
    """Run the agent until it is stopped, and return the exit code of the process.

    The code is 0 after a clean shutdown, 1 after a failure, and 2 if the agent cannot start.
    """
    complete_imports()
    log.configure()
    tune_malloc()
    try:
        with lock_directories((state_dir, runtime_dir)):
            open_agent, startup = prepare(config_path, node, state_dir, runtime_dir, platform=platform)
            return _run_event_loop(open_agent, startup, runtime_dir / "agent.sock")
    except ConfigError as error:
        return _fail_startup(redact(str(error), error.secrets))
    except (
        *(MissingHierarchyError, StartupError, keys.KeyFileError),
        *(DirectoryInUseError, KitCreationError, StoreError),
    ) as error:
        return _fail_startup(str(error))
    except OSError as error:
        return _fail_startup(_describe_os_error(error))


def prepare(
    config_path: Path,
    node: str | None,
    state_dir: Path,
    runtime_dir: Path,
    *,
    platform: Platform = REAL_PLATFORM,
) -> tuple[Callable[[], Awaitable[Agent]], StartupConfig]:
    """Select the configuration and keys, and return a function that opens the agent with them. Blocks."""
    installed = version()
    startup = select_startup_config(config_path, state_dir, installed, partial(_localize_config, node=node))
    config = startup.config
    me = _resolve_node_name(config, node, state_dir)
    keyring = select_startup_keys(config, state_dir)
    open_agent = partial(
        Agent.open,
        me,
        config,
        keyring,
        state_dir=state_dir,
        runtime_dir=runtime_dir,
        version=installed,
        platform=platform,
    )
    return open_agent, startup


def build_reloader(agent: Agent, startup: StartupConfig | None = None) -> Reloader:
    """Construct the services that change this node's configuration and keys."""
    context, disk = agent.context, DiskRunner(READ_TIMEOUT_S)
    history = ConfigHistory(agent.state_dir / HISTORY_FILE, agent.me)
    return Reloader(
        context,
        agent,
        disk,
        validator=ChangeValidator(
            context,
            agent.node,
            disk,
            startup=startup,
            build_kits=agent.build_kits,
            notices=agent.notices.all,
            arbiter=agent.external.arbiter,
        ),
        key_file=KeyFile(context, agent.comm, disk),
        rolling_restart=RollingRestart(context, agent.node, history, agent.stop),
        history=history,
        startup=startup,
        check_operations=agent.operations.check_change,
    )


class _Signals:
    """Records shutdown and reload signals, including those that arrive before the agent is constructed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.stop = asyncio.Event()
        self.changes = asyncio.Queue[bool](1)  # a pending reload; True if an operator requested it
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._terminate)
        # `systemctl reload` sends SIGHUP.
        loop.add_signal_handler(signal.SIGHUP, lambda: _queue_reload(self.changes, explicit=True))

    def _terminate(self) -> None:
        faulthandler.dump_traceback_later(SHUTDOWN_TIMEOUT_S, exit=True)
        self.stop.set()


def _run_event_loop(
    open_agent: Callable[[], Awaitable[Agent]], startup: StartupConfig, socket_path: Path
) -> int:
    """Run the agent in a new event loop, complete a pending rolling restart, and return the exit code."""
    for feature in enable_realtime():
        _log.info("The agent is running without %s", feature)
    try:
        with STARTER.running(), asyncio.Runner() as runner:
            runner.get_loop().set_default_executor(ThreadPool(None, "asyncio"))
            signals = _Signals(runner.get_loop())
            agent = runner.run(_open(open_agent))
            log.set_redactor(agent.redact)
            reloader = build_reloader(agent, startup)
            try:
                runner.run(_run(agent, reloader, signals, socket_path))
            except ExceptionGroup as group:
                # Log now, because the process may be forced to exit while the runner waits for a thread.
                _report_failure(agent, group)
                return 1
        complete_restart(reloader, socket_path.parent)
    finally:
        faulthandler.cancel_dump_traceback_later()
    return 0


def complete_restart(reloader: Reloader, runtime_dir: Path) -> None:
    """Prepare the next start if the agent has stopped for a rolling restart."""
    if reloader.rolling_restart.is_restarting:
        mark_restarting(runtime_dir)
        # CLEANUP_TIMEOUT_S still applies, so a hung disk cannot prevent the restart.
        reloader.rolling_restart.finish()


def _report_failure(agent: Agent, group: ExceptionGroup[Exception]) -> None:
    """Log the exceptions that terminated the agent, or raise StartupError or OSError if it never started."""
    leaves = list(dict.fromkeys(_leaf_exceptions(group)))
    if not agent.running.is_set() and all(isinstance(leaf, OSError) for leaf in leaves):
        if conflict := _describe_port_conflict(agent):
            raise StartupError(conflict) from None
        raise leaves[0] from None
    for leaf in leaves:
        _log.critical("The agent is exiting because of an unexpected error: %s", leaf, exc_info=leaf)


async def _open(open_agent: Callable[[], Awaitable[Agent]]) -> Agent:
    try:
        return await open_agent()
    except BaseException:
        faulthandler.dump_traceback_later(
            CLEANUP_TIMEOUT_S, exit=True
        )  # A hung disk must not prevent the exit.
        raise


async def _run(agent: Agent, reloader: Reloader, signals: _Signals, socket_path: Path) -> None:
    async def stop_on_signal() -> None:
        await signals.stop.wait()
        agent.stop()
        await _extend_shutdown_timeouts(agent)

    try:
        await run_agent(agent, reloader, signals.changes, socket_path, critical("signals", stop_on_signal))
    finally:
        # Force the exit if a kit ignores its cancellation or a disk hangs.
        faulthandler.dump_traceback_later(CLEANUP_TIMEOUT_S, exit=True)


async def _extend_shutdown_timeouts(agent: Agent) -> None:
    """Postpone the forced exit and systemd's SIGKILL for as long as the agent waits to say goodbye.

    The agent limits that wait by the configured timeouts. If its event loop hangs, the extensions cease.
    """
    while True:
        await asyncio.sleep(EXTEND_INTERVAL_S)
        if not agent.awaits_goodbye:
            return
        faulthandler.dump_traceback_later(SHUTDOWN_TIMEOUT_S, exit=True)
        sd_notify.notify(f"EXTEND_TIMEOUT_USEC={round(2 * SHUTDOWN_TIMEOUT_S * 1_000_000)}")


async def run_agent(
    agent: Agent, reloader: Reloader, changes: asyncio.Queue[bool], socket_path: Path, *jobs: Job
) -> None:
    """Run the agent, its services and `jobs` until the agent is stopped or a critical task fails."""
    files = agent.readiness.application_files
    staging = StagedSets(agent.context, files)  # A start may precede the import of the services.
    agent.prepare_start = staging.before_start
    async with asyncio.TaskGroup() as group:
        tasks = agent.supervisor.start(
            group,
            *jobs,
            critical("systemd", partial(_notify_systemd, agent)),
            restartable("reload", partial(_reload_on_change, agent, reloader, changes)),
            restartable("rolling restart", reloader.rolling_restart.run),
        )
        services = restartable("services", partial(_serve, agent, reloader, socket_path, staging))
        await agent.run(agent.supervisor.start(group, services))
        sd_notify.notify("STOPPING=1")
        for task in tasks:
            task.cancel()


async def _serve(agent: Agent, reloader: Reloader, socket_path: Path, staging: StagedSets) -> None:
    """Import and run the API server and the services, after the agent has started to send heartbeats.

    Importing the web server takes a third of the startup time, and heartbeats must not wait for it.
    """
    await agent.running.wait()
    # A stopping agent waits for the import in progress, so the import is divided into parts.
    for module in ("agent.server.views.facade", "agent.server.main", "agent.health.incidents.reporter"):
        await _import_in_thread(module)
    composition = await _import_in_thread("agent.daemon.composition")
    async with asyncio.TaskGroup() as group:
        agent.supervisor.start(group, *composition.build_jobs(agent, reloader, socket_path, staging))


async def _import_in_thread(module: str) -> ModuleType:
    """Import a module in a worker thread, so that the event loop is not blocked.

    If cancelled, wait up to `IMPORT_TIMEOUT_S` for the import, which on a busy host can outlast
    `CLEANUP_TIMEOUT_S`.
    """
    loading = asyncio.get_running_loop().run_in_executor(None, import_module, module)
    try:
        return await asyncio.shield(loading)
    finally:
        await asyncio.wait((loading,), timeout=IMPORT_TIMEOUT_S)


async def _notify_systemd(agent: Agent) -> None:
    """Send READY to systemd once the arbiter client is initialized, then keep feeding systemd's watchdog.

    Until then, this node may depend on a peer's vote. A tool that restarts the agents one at a time waits for
    READY before it stops that peer.
    """
    await agent.running.wait()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(READY_TIMEOUT_S):
            await agent.external.warmed_up.wait()
    sd_notify.notify("READY=1")
    await sd_notify.feed_watchdog(lambda: agent.is_responsive)


async def _reload_on_change(agent: Agent, reloader: Reloader, changes: asyncio.Queue[bool]) -> None:
    """Reload the configuration and keys when their files change or SIGHUP arrives, until cancelled.

    Also retry a save or a reload that failed because of the disk.
    """
    await agent.running.wait()
    file_watcher = await _import_in_thread("agent.reconfig.file_watcher")
    async with contextlib.AsyncExitStack() as stack:
        for path in (agent.config.source, agent.config.key_file):
            await stack.enter_async_context(file_watcher.ConfigWatch(path, lambda: _queue_reload(changes)))
        await reloader.start()  # The files may have changed since they were read at startup.
        while True:
            try:
                async with asyncio.timeout(SAVE_RETRY_S):
                    explicit = await changes.get()
            except TimeoutError:
                await reloader.retry_after_disk_error()
            else:
                await (reloader.reload() if explicit else reloader.handle_file_change())


def _describe_port_conflict(agent: Agent) -> str:
    """Return an error message that names the program using a comm path's port, or "" if there is none."""
    for path in agent.config.paths:
        address = str(path.addresses[agent.me])
        for program in port_holders(address, path.port):
            return f"{address} port {path.port} is in use by {program}. Stop it, or change cluster.port."
    return ""


def _queue_reload(changes: asyncio.Queue[bool], *, explicit: bool = False) -> None:
    """Queue a reload, merging it with one that is already queued. The result is explicit if either was."""
    if changes.full():
        explicit = changes.get_nowait() or explicit
    changes.put_nowait(explicit)


def _resolve_node_name(config: Config, node: str | None, state_dir: Path) -> NodeId:
    """Return the name of this node, and record it in the state directory.

    The addresses never turn one node into another: a clone of a node's disk may have been given the addresses
    of a different node.
    """
    me = local_node(config, node)
    if me is None:
        name, known = node or socket.gethostname(), ", ".join(config.cluster.nodes)
        addresses = "" if node else ", and this host's addresses do not identify exactly one node"
        raise StartupError(
            f"{config.source}: no node is named {name!r} (configured nodes: {known}){addresses}. "
            "Set the hostname to one of these names, or select a node with kage agent --node NAME."
        )
    if named_node(config, node) is None:
        if (former := read_node_name(state_dir)) not in (None, me):
            raise StartupError(
                f"{state_dir} belongs to node {former}, but this host has an address of node {me}, and its "
                f"hostname names no node. It may be a clone. If it is meant to be {me}, set the hostname "
                f"to {me}."
            )
        _log.info("The hostname %s names no node. This host has an address of %s.", socket.gethostname(), me)
    save_node_name(state_dir, me)
    return me


def _localize_config(config: Config, node: str | None) -> Config:
    """Return this node's view of `config`, or `config` unchanged if it does not list this node."""
    me = local_node(config, node)
    return config if me is None else config_for_node(me, config)


def _fail_startup(reason: str) -> int:
    print(sanitize(reason), file=sys.stderr)  # noqa: T201 (a startup error goes to stderr, not to the log)
    return 2


def _describe_os_error(error: OSError) -> str:
    return ": ".join(str(part) for part in (error.filename, error.strerror or error) if part)


def _leaf_exceptions(group: ExceptionGroup[Exception]) -> list[Exception]:
    return [
        leaf
        for error in group.exceptions
        for leaf in (_leaf_exceptions(error) if isinstance(error, ExceptionGroup) else [error])
    ]
