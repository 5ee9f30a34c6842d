"""A virtual host: its power, its resources, its guardian, and what systemd does with its agent."""

import asyncio
import contextvars
import errno
import re
import shutil
import signal
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from agent.api.reports import StatusReport
from agent.arbiters.conditional import ConditionalArbiter
from agent.arbiters.factory import call_timeout_s, max_call_timeout_s
from agent.cli.main import main as kage_main
from agent.core.ids import Instant, NodeId
from agent.daemon import main as daemon
from agent.daemon.agent import Agent
from agent.executor.checks.port_checks import PortState
from agent.health.verdict import with_verdicts
from agent.runtime.platform import Platform
from agent.server.backend.backend import Backend
from agent.server.views.services import Services
from agent.storage.notice_log import LoggedNotice
from tests.support.virtual_cluster.devices import ArbiterStore, GuardianClient, NoJournal
from tests.support.virtual_cluster.kernel import Process, Program, current_process

if TYPE_CHECKING:
    from tests.support.virtual_cluster.cluster import VirtualCluster

UNITS = Path(__file__).parents[3] / "systemd"
RESTART_DELAY_S = 0.1


def _unit_setting(unit: str, pattern: str) -> str:
    match = re.search(f"^{pattern}$", (UNITS / unit).read_text(), re.MULTILINE)
    assert match is not None, f"{unit} has no line that matches {pattern}"
    return match[1]


class AgentGoneError(ConnectionResetError):
    """The agent was not running, or ended before a call finished."""


class CommandResult(NamedTuple):
    """The exit code and the output of a `kage` command."""

    code: int
    stdout: str
    stderr: str


class AgentProcess(Process):
    """One run of a host's agent. The attributes are set as the agent starts."""

    agent: Agent | None = None
    backend: Backend | None = None
    application: Any = None  # the API's ASGI application
    is_ready = False  # whether systemd has received READY
    exit_timer: asyncio.TimerHandle | None = None  # the agent's own limit on the duration of its shutdown
    stop_deadline_s = 0.0  # the time at which systemd kills an agent that it has asked to stop

    def limit_exit(self, timeout_s: float | None) -> None:
        if self.exit_timer is not None:
            self.exit_timer.cancel()
        if timeout_s is not None and self.is_alive:
            self.exit_timer = self.host.cluster.loop.call_later(
                timeout_s, self.host.force_exit, self, "its own shutdown timeout"
            )


class Host:
    """A host with an agent under systemd. A power cut discards its runtime directory, but not its disk."""

    def __init__(self, cluster: VirtualCluster, name: str, home: Path) -> None:
        self.cluster, self.name = cluster, NodeId(name)
        self.config_file, self.state_dir, self.runtime_dir = (
            home / "cluster.toml",
            home / "state",
            home / "run",
        )
        self.state_dir.mkdir(parents=True)
        self.running = set[str]()  # the IDs of the resources that run here
        self.broken = set[str]()  # the IDs of the resources whose starts and checks fail here
        self.unstoppable = set[str]()  # the IDs of the resources that even a forced remove cannot stop here
        self.wall_clock_offset_s = 0.0
        self.start_s = (0.3, 0.8)  # the range of the time that a new agent process needs to load
        self.reboot_after_fence_s: float | None = None  # None leaves a host off after it has self-fenced.
        self.guardian_deadline: Instant | None = None
        self.process: AgentProcess | None = None
        self._boots, self._is_enabled = 0, False
        self._shutdown_timeout: asyncio.Timeout | None = None  # the running stop timeout of the shutdown unit
        self._guardian_timer: asyncio.TimerHandle | None = None
        self._commands: dict[Process, None] = {}

    # State

    @property
    def is_on(self) -> bool:
        return self.name in self.cluster.network.powered

    @property
    def is_up(self) -> bool:
        """Return whether the agent is running, has reported READY to systemd and serves its API."""
        return self.process is not None and self.process.is_ready and self.process.backend is not None

    @property
    def agent(self) -> Agent:
        if self.process is None or self.process.agent is None:
            raise AgentGoneError(errno.ECONNRESET, f"the agent on {self.name} is not running")
        return self.process.agent

    @property
    def backend(self) -> Backend:
        if self.process is None or self.process.backend is None:
            raise AgentGoneError(errno.ECONNRESET, f"the agent on {self.name} does not serve its API")
        return self.process.backend

    @property
    def services(self) -> Services:
        return self.backend.services

    def status(self) -> StatusReport:
        return with_verdicts(self.backend.reports.status(with_output=True))

    def notices(self, kind: str = "") -> list[LoggedNotice]:
        """Return the running agent's event log, or only its notices of one kind."""
        return [entry for entry in self.agent.notices.all() if kind in {"", entry.notice.kind.value}]

    # Operations

    async def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` inside the agent's process. Raise AgentGoneError if the agent ends first."""
        if self.process is None:
            work.close()
        else:
            task = self.process.spawn(work)
            await asyncio.wait([task])
            if not task.cancelled():
                return task.result()
        raise AgentGoneError(errno.ECONNRESET, f"the agent on {self.name} is not running")

    async def kage(self, *arguments: str, is_stop_command: bool = False) -> CommandResult:
        """Run the real `kage` command on this host. The exit code is -9 if the host loses power meanwhile."""
        if not self.is_on:
            return CommandResult(-signal.SIGKILL, "", "")
        self.cluster.log(f"{self.name}: kage {' '.join(arguments)}")
        process, program = Process(self), Program()
        process.is_stop_command = is_stop_command
        self._commands[process] = None
        task = process.spawn(program.run(partial(_run_kage, ["--socket", str(self._socket), *arguments])))
        try:
            await asyncio.wait([task])
        finally:
            process.kill()
            del self._commands[process]
        code = -signal.SIGKILL if task.cancelled() else task.result()
        result = CommandResult(code, program.stdout.getvalue(), program.stderr.getvalue())
        self.cluster.log(
            f"{self.name}: kage {arguments[0]} exits with {code}: {(result.stdout + result.stderr)[:400]}"
        )
        return result

    def edit_config(self, text: str) -> None:
        """Write the host's cluster.toml, as an editor would. A running agent notices the change."""
        self.config_file.write_text(text)

    def boot(self) -> None:
        """Power the host on, unless it is on already. systemd then starts the agent."""
        if not self.is_on:
            self.cluster.log(f"{self.name}: boots")
            self.cluster.network.powered.add(self.name)
            self._boots += 1
            self.runtime_dir.mkdir()
            self.start_agent()

    def power_off(self) -> None:
        """Cut the power. Everything on the host stops immediately."""
        if self.is_on:
            self.cluster.log(f"{self.name}: is off")
            self.cluster.network.powered.remove(self.name)
            self._is_enabled = False
            self.kill_agent()
            for command in self._commands:
                command.kill()
            self.set_guardian(None)
            for resource in sorted(self.running):
                self.stop_resource(resource)
            shutil.rmtree(self.runtime_dir)

    def start_agent(self) -> None:
        """Run `systemctl start --no-block kagemusha`."""
        self._is_enabled = self.is_on
        self._start_process(0.0)

    def kill_agent(self, *, restart: bool = True) -> None:
        """Kill the agent with SIGKILL. systemd restarts it, unless `restart` is False."""
        self._is_enabled &= restart
        if (process := self.process) is not None:
            self.cluster.log(f"{self.name}: the agent's process ends")
            self.process = None
            if process.agent is not None:
                process.agent._driver._node = None  # A killed agent processes no more events.
            process.limit_exit(None)
            process.kill()
            self._start_process(RESTART_DELAY_S)

    async def stop_agent(self) -> None:
        """Run `systemctl stop kagemusha`: send SIGTERM, and SIGKILL after the unit's stop timeout."""
        self._is_enabled = False
        if (process := self.process) is None:
            return
        self.cluster.log(f"{self.name}: systemd stops the agent")
        if (handler := process.signal_handlers.get(signal.SIGTERM)) is None:
            self.kill_agent()
            return
        loop = self.cluster.loop
        process.stop_deadline_s = loop.time() + int(
            _unit_setting("kagemusha.service", r"TimeoutStopSec=(\d+)s")
        )
        loop.call_soon(handler, context=process.context.copy())
        while process.is_alive and loop.time() < process.stop_deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        self.force_exit(process, "systemd's stop timeout")

    async def restart_agent(self) -> None:
        """Run `systemctl restart kagemusha`, as a package upgrade does, and wait until the agent is ready."""
        await self.stop_agent()
        self.start_agent()
        await self.cluster.until(lambda: self.is_up or not self._is_enabled, what=f"{self.name} to be ready")

    async def shut_down(self) -> None:
        """Shut the host down cleanly: run the shutdown unit's `kage leave`, stop the agent and power off."""
        boot, unit = self._boots, "kagemusha-shutdown.service"
        with suppress(TimeoutError):
            async with asyncio.timeout(int(_unit_setting(unit, r"TimeoutStopSec=(\d+)s"))) as timeout:
                self._shutdown_timeout = timeout
                await self.kage(
                    *_unit_setting(unit, "ExecStop=-?/usr/bin/kage (.*)").split(), is_stop_command=True
                )
        self._shutdown_timeout = None
        if self._boots == boot:
            await self.stop_agent()
        if self._boots == boot:
            for resource in sorted(self.running):
                self.stop_resource(resource, forced_by="the host's shutdown")
            self.power_off()

    async def reboot(self, down_s: float = 5.0) -> None:
        """Shut the host down cleanly, boot it after `down_s`, and wait until its agent is ready."""
        await self.shut_down()
        await asyncio.sleep(down_s)
        self.boot()
        await self.cluster.until(lambda: self.is_up or not self._is_enabled, what=f"{self.name} to be ready")

    # Calls from the simulated devices

    def start_resource(self, resource: str, *, is_exclusive: bool = True) -> None:
        if resource not in self.running:
            if is_exclusive and (others := self.cluster.hosts_running(resource)):
                self.cluster.fail(f"{resource} starts on {self.name} while it runs on {others[0]}")
            self.running.add(resource)
            self.cluster.record("started", self.name, resource)

    def stop_resource(self, resource: str, *, forced_by: str = "") -> None:
        if resource in self.running:
            self.running.remove(resource)
            if forced_by:
                self.cluster.record("forced", self.name, f"{resource}, by {forced_by}")
            self.cluster.record("stopped", self.name, resource)

    def force_exit(self, process: AgentProcess, cause: str) -> None:
        if process.is_alive:
            self.cluster.record("forced", self.name, f"the agent, by {cause}")
            self.kill_agent()

    def set_guardian(self, deadline: Instant | None) -> None:
        if deadline == self.guardian_deadline:
            return
        self.guardian_deadline = deadline
        if self._guardian_timer is not None:
            self._guardian_timer.cancel()
        if deadline is not None:
            self._guardian_timer = self.cluster.loop.call_at(
                deadline / 1_000, self._fence, "the guardian's deadline passed", context=contextvars.Context()
            )

    def _extend_shutdown(self, until_s: float) -> None:
        if (timeout := self._shutdown_timeout) is not None and not timeout.expired():
            timeout.reschedule(max(timeout.when() or 0, until_s))

    def notify_systemd(self, message: str) -> None:
        if current_process().is_stop_command:  # The message is for the shutdown unit.
            extended_s = self.cluster.loop.time() + int(message.partition("=")[2]) / 1e6
            self.cluster.loop.call_soon_threadsafe(self._extend_shutdown, extended_s)
            return
        assert self.process is not None
        for name, _, value in (line.partition("=") for line in message.splitlines()):
            if name == "READY":
                self.process.is_ready = True
            elif name == "EXTEND_TIMEOUT_USEC":
                extended_s = self.cluster.loop.time() + int(value) / 1e6
                self.process.stop_deadline_s = max(self.process.stop_deadline_s, extended_s)

    # The agent's process

    @property
    def _socket(self) -> Path:
        return self.runtime_dir / "agent.sock"

    def _fence(self, reason: str) -> None:
        self.cluster.record("fenced", self.name, reason)
        self.power_off()
        if self.reboot_after_fence_s is not None:
            self.cluster.network.later(self.reboot_after_fence_s, self.boot)

    def _start_process(self, delay_s: float) -> None:
        if self._is_enabled and self.process is None:
            self.process = process = AgentProcess(self)
            task = process.spawn(
                self._run_agent(process, delay_s + self.cluster.random.uniform(*self.start_s))
            )
            task.add_done_callback(partial(self._on_exit, process), context=contextvars.Context())

    def _on_exit(self, process: AgentProcess, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if process.is_alive:
            if error is not None:
                self.cluster.fail(f"the agent on {self.name} crashed: {error!r}", error)
            self.kill_agent()

    async def _run_agent(self, process: AgentProcess, delay_s: float) -> None:
        """Do what `daemon.run` does, on the cluster's event loop instead of a new one."""
        await asyncio.sleep(delay_s)
        prepare: Callable[[], tuple[Callable[[], Awaitable[Agent]], Any]] = partial(
            daemon.prepare,
            self.config_file,
            self.name,
            self.state_dir,
            self.runtime_dir,
            platform=self._platform(process),
        )
        open_agent, startup = await Program().run(prepare)
        signals = daemon._Signals(self.cluster.loop)
        process.agent = agent = await open_agent()
        self.cluster.observe(self, agent)
        reloader = daemon.build_reloader(agent, startup)
        await daemon._run(agent, reloader, signals, self._socket)
        if process.is_alive:
            daemon.complete_restart(reloader, self.runtime_dir)

    def _platform(self, process: AgentProcess) -> Platform:
        def open_arbiter(
            parameters: Any, cluster: str, *, dead_after_ms: int, **_: object
        ) -> ConditionalArbiter:
            location = f"{getattr(parameters, 'table', None) or parameters.bucket}/{cluster}"
            return ConditionalArbiter(
                ArbiterStore(process, location),
                timeout_s=call_timeout_s(dead_after_ms),
                max_timeout_s=max_call_timeout_s(dead_after_ms),
            )

        async def fence_self(reason: str, _setup: object) -> None:
            if process.is_alive:
                self._fence(reason)

        return Platform(
            open_arbiter=open_arbiter,
            open_guardian=lambda *_: cast(Any, GuardianClient(process)),
            open_journal=cast(Any, NoJournal),
            fence_self=fence_self,
            boot_id=lambda: f"{self.name}-boot-{self._boots}",
            machine_id=lambda: f"i-{self.name}",
            probe_port=lambda *_: asyncio.sleep(0, PortState.UNKNOWN),
        )


def _run_kage(arguments: list[str]) -> int:
    try:
        return kage_main(arguments)
    except SystemExit as error:
        return int(error.code or 0)
