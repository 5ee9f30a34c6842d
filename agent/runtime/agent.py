"""The running agent, which connects the core to the network, the disk, the recovery kits and fencing.

Invariants:
- The effects of a step are executed in the order in which the core returned them.
- The event loop is never blocked. Disk I/O, AWS calls and commands run in threads or child processes.
- A failure of a critical task or of a core step terminates the agent with an error. The applications that it
  manages keep running.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from agent.comm.comm import Comm
from agent.comm.keys import Keyring
from agent.comm.rpc import PeerRpc
from agent.config.model import Config
from agent.core.context import NodeContext
from agent.core.effects import (
    Answer,
    AskArbiter,
    CancelAction,
    ControlKit,
    Effect,
    Fence,
    FenceMyself,
    Kind,
    Notify,
    Persist,
    ProbeOutside,
    Publish,
    SayGoodbye,
    Send,
    Severity,
    StartAction,
    notify,
)
from agent.core.events import ConfigLoaded, Event, Stopping, Tick
from agent.core.ids import NEVER, HierarchyId, Instant, NodeId, Tag
from agent.core.messages import Command
from agent.core.node import Node
from agent.core.phrases import Words, say
from agent.executor.executor import KitExecutor
from agent.executor.factory import KitFactory
from agent.executor.fault_injection import FaultInjector
from agent.executor.replicas import Agreements
from agent.executor.standby_records import StandbyRecords
from agent.executor.usage import Consumption
from agent.fencing.self_fence import fence_myself
from agent.notify.notifier import Notifier
from agent.runtime import downtime
from agent.runtime.context import ServiceContext
from agent.runtime.driver import AGREE_LIMIT_S, CoreDriver, Requests
from agent.runtime.external import Outside
from agent.runtime.gauges import figures
from agent.runtime.machine_identity import machine_id, watch_addresses
from agent.runtime.notice_replication import History
from agent.runtime.readiness import Readiness
from agent.runtime.self_fencing import SelfFenceTimers
from agent.runtime.supervisor import Job, Supervisor, critical, restartable
from agent.runtime.view import ClusterView
from agent.storage.journal import Journal
from agent.storage.notice_log import NoticeLog
from agent.storage.state import Loaded, StateWriter, Store, StoreError
from agent.system.clock import Clock, boot_id, boottime_ms, tell_time
from recovery_kits.contract import Kit

LEAVE_LIMIT_S = 4.0  # the time that a stopping agent waits for running kit actions to finish
OVERDUE_INTERVALS = 10  # The agent counts as hung after this many heartbeat intervals without a step.

_log = logging.getLogger(__name__)


class _Stored(NamedTuple):
    """The state that the previous run left on disk."""

    store: Store
    loaded: Loaded
    notices: NoticeLog
    ran_until: float | None  # the Unix time at which the previous run ended, or None if it is unknown


class Agent:
    """One node's agent: the core and its I/O components. Construct it with `open`, then call `run`."""

    @classmethod
    async def open(
        cls, me: NodeId, config: Config, keyring: Keyring, *, state_dir: Path, runtime_dir: Path, version: str
    ) -> Agent:
        """Load the state of the previous run and construct the agent.

        Raise StoreError if the state cannot be loaded, or KitBroken if a recovery kit cannot be instantiated.
        """
        store, notices = Store(state_dir / "state.db", version), NoticeLog(state_dir / "events.jsonl", me)
        loaded = await store.load()
        await notices.load()
        stored = _Stored(store, loaded, notices, await downtime.ran_until(state_dir / "journal"))
        agent = cls(
            me, config, keyring, stored, state_dir=state_dir, runtime_dir=runtime_dir, version=version
        )
        # Rewrite the first release's state file, so that the next start trusts the saved configuration.
        if loaded.by_the_first_release:
            with suppress(StoreError):
                await store.save(loaded.durable, loaded.boot_id)
        return agent

    def __init__(
        self,
        me: NodeId,
        config: Config,
        keyring: Keyring,
        stored: _Stored,
        *,
        state_dir: Path,
        runtime_dir: Path,
        version: str,
    ) -> None:
        self.me, self.config, self.version = me, config, version
        self.keyring = keyring
        self.state_dir = state_dir
        self._store, self.notices, self._ran_until = stored.store, stored.notices, stored.ran_until
        self.comm = self._make_comm()
        self.supervisor = Supervisor(self.tell)
        self.colleagues = PeerRpc(self.comm, self.supervisor.report)
        self.history = History(
            me,
            [node for node in config.cluster.nodes if node != me],
            self.notices,
            colleagues=self.colleagues,
            path=state_dir / "events-of-others.jsonl",
        )
        self._notifier: Notifier | None = None  # set while the notifier task runs
        self.notices.on_add = self._noticed
        self.pretences = FaultInjector()
        self._agreements = Agreements(self.feed, boottime_ms)
        self._kits = self._make_kits(runtime_dir)
        self._standbys = StandbyRecords(runtime_dir / "standby", lambda: self.config)
        self.outside = Outside(me, config, boottime_ms, self.feed)
        self.lifeline = SelfFenceTimers(config, runtime_dir, boottime_ms, self.tell)
        self._may_act_until: dict[HierarchyId, Instant] = {}
        self._journal = Journal(state_dir / "journal", version)
        self._steps = CoreDriver(self._journal, self._stepped, self.stop)
        self._boot_id = boot_id()
        self.running, self._stop, self._goodbye = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._keeper = StateWriter(self._store, self._boot_id, boottime_ms, self.feed)
        self._requests = Requests(f"{me}-{self.comm.incarnation:x}", self.feed)
        self._work: KitExecutor | None = None  # set by `run`
        self.consumption = Consumption(
            lambda: self._kits.made, lambda: self._work.actions.checked_ms if self._work is not None else {}
        )
        self._tasks: asyncio.TaskGroup | None = None
        self._fencing: asyncio.Task[None] | None = None
        self._before_goodbye: Callable[[], Awaitable[None]] | None = None
        self._kits.make(config)
        # The core is created after the slow steps above, which it would otherwise report as a pause.
        self.node = Node.starting(
            me,
            config.cluster,
            stored.loaded.durable,
            boottime_ms(),
            same_boot=stored.loaded.boot_id == self._boot_id,
            machine=machine_id(),
        )
        self.readiness = self._make_readiness()
        self.context = self._make_context()

    def _make_context(self) -> ServiceContext:
        return ServiceContext(
            me=self.me,
            state_dir=self.state_dir,
            clock=Clock(),
            rpc=self.colleagues,
            cluster=ClusterView(self.node, self.comm.peer_info),
            emit=self.tell,
            submit=self.command,
            get_config=lambda: self.config,
        )

    def _make_comm(self) -> Comm:
        config = self.config
        comm = Comm(
            self.me,
            config.paths,
            self.keyring,
            heartbeat=config.cluster.heartbeat,
            config_digest=config.digest,
            version=self.version,
            clock_ms=boottime_ms,
            on_event=self.feed,
            runs_ms=config.cluster.runs_ms,
            guests=config.guests,
        )
        comm.text_digest = config.text_digest
        return comm

    def _make_kits(self, runtime_dir: Path) -> KitFactory:
        return KitFactory(
            self.me,
            self.config,
            runtime_dir,
            log_line=self.log_line,
            time_left_ms=self._time_left_ms,
            replicas_of=self._agreements.of,
            state_dir=self.state_dir,
            secrets=self.keyring.secrets,
            tell=self.tell,
            progress=self._progressed,
        )

    def _make_readiness(self) -> Readiness:
        return Readiness(
            self.node,
            lambda: self._kits.made,
            lambda name: self.config.compare.get(name, ()),
            run=self._kits.run,
            colleagues=self.colleagues,
            state_dir=self.state_dir,
            emit=self.notices.add,
        )

    async def run(self) -> None:
        """Run the agent until `stop` is called.

        Raise an ExceptionGroup that contains an OSError if the port of a comm path is in use.
        """
        try:
            self.feed(await self.lifeline.start())
            async with asyncio.TaskGroup() as group:
                self._tasks = group
                warn = partial(self._warn_of, Kind.DUTY_BROKE)
                self._work = executor = KitExecutor(
                    group, self.feed, warn, self._standbys, pretences=self.pretences
                )
                executor.use(self._kits.made)
                executor.duties.withdraw_removed(self._standbys.removed_kits(self.me, self._kits))
                self._steps.begin(self.node)
                tasks = self.supervisor.start(group, *self._jobs())
                await asyncio.sleep(0)  # Let the comm task bind its ports or fail.
                if not tasks[0].done():
                    self.notices.add(downtime.started(self.version, self._ran_until))
                    self.running.set()
                self.feed(Tick(boottime_ms()))
                await self._stop.wait()
                if self._steps.defect is not None:
                    raise self._steps.defect
                await self._leave()
                executor.abandon()
                for task in (*tasks, self._fencing):
                    if task is not None:
                        task.cancel()
        finally:
            self._steps.close()
            if self._work is not None:
                self._work.close()
            await self.lifeline.close(disarm=self.node.state.said_goodbye)
            await self.outside.close()
            await self._store.close()
            self._journal.close()
            self._kits.close()

    def _jobs(self) -> tuple[Job, ...]:
        """Return the agent's own long-lived tasks. `run` relies on the comm task being the first."""
        return (
            critical("comm", self.comm.run),
            critical("addresses", partial(watch_addresses, self.me, self.config, self.feed)),
            critical("clock", partial(tell_time, self.feed)),
            critical("store", self._keeper.run),
            critical("rpc", self.colleagues.run),  # A failing handler affects only its own request.
            critical("self-fence timers", self.lifeline.run),
            restartable("notices", self.notices.run),
            restartable("notify", self._notify),
            restartable("history", self.history.run),
            restartable("readiness", self.readiness.run),
            restartable("aws", self._kits.keep_warm),
            restartable("arbiter", self.outside.warm_up),
        )

    async def _notify(self) -> None:
        """Deliver notices to the notification destinations.

        A notifier cannot run twice, so each restart of this task creates a new one.
        """
        self._notifier = Notifier(
            self.me,
            self.config,
            self.notices,
            directory=self.state_dir / "notify",
            figures=lambda: figures(self.node),
            tell=self.tell,
        )
        try:
            await self._notifier.run()
        finally:
            self._notifier = None

    def stop(self) -> None:
        """Request a clean shutdown of the agent. Resources that are in service keep running."""
        self._stop.set()

    def abort(self, defect: Exception) -> None:
        """Terminate the agent as after a failed core step: `run` raises `defect` without notifying peers."""
        self._steps.abort(defect)

    def stop_with_others(self, before_goodbye: Callable[[], Awaitable[None]]) -> None:
        """Request a clean shutdown, but keep voting until `before_goodbye` returns.

        The core processes no events after that, so it does not react to peers that stop in the same joint
        restart.
        """
        self._before_goodbye = before_goodbye
        self.stop()

    @property
    def works(self) -> bool:
        """Return whether the core was stepped recently. If not, systemd's watchdog should kill the agent."""
        overdue_ms = OVERDUE_INTERVALS * self.config.cluster.heartbeat.interval_ms
        return boottime_ms() < self.node.state.stepped_at + overdue_ms

    # Inputs to the core

    def feed(self, event: Event) -> None:
        """Pass an event to the core and execute the resulting effects.

        An event that is fed during another step is queued and processed right after that step.
        """
        self._steps.feed(event)

    async def command(self, command: Command, user: str = "") -> Answer:
        """Submit `command` to the core on behalf of `user`, and wait for the response.

        The core responds to every command within its own timeout.
        """
        return await self._requests.ask(command, user)

    def try_on(self, config: Config) -> Mapping[Tag, Kit[Any]]:
        """Instantiate the recovery kits of `config` without activating them. Raise KitBroken on failure."""
        return self._kits.build(config)

    def adopt(
        self,
        config: Config,
        kits: Mapping[Tag, Kit[Any]] | None = None,
        changed: tuple[Tag, ...] = (),
        *,
        grown: tuple[Tag, ...] = (),
        altered: tuple[Tag, ...] = (),
    ) -> None:
        """Activate a validated configuration in the core and in all components.

        `agent.reconfig.reload` decides which resources are affected; see `ConfigLoaded` for `changed`,
        `grown` and `altered`. If `kits` from `build_kits` are not given, they are built first. That may raise
        KitBroken, in which case the previous configuration stays active.
        """
        self._kits.use(kits if kits is not None else self.try_on(config))
        if self._work is not None:
            self._work.use(self._kits.made)
        self.config = config
        self.comm.config_digest, self.comm.text_digest = config.digest, config.text_digest
        self.outside.use(config)
        self.feed(ConfigLoaded(boottime_ms(), config.cluster, changed, grown, altered))
        if self._notifier is not None:
            try:
                self._notifier.use(config)
            except Exception as error:  # noqa: BLE001 (a defect in notifications must not fail the change)
                self.supervisor.report("notify", error)

    def reword(self, config: Config) -> None:
        """Replace the active configuration's text with one that differs only in comments or layout."""
        self.config = replace(
            self.config, text=config.text, text_digest=config.text_digest, notes=config.notes
        )
        self.comm.text_digest = config.text_digest

    async def run_program(self, *argv: str, env: Mapping[str, str]) -> str:
        """Run a program in the same way as a kit's command, and return its output.

        Raise CommandFailed if the program fails, or OSError if it cannot be started.
        """
        return await self._kits.run(*argv, env=env)

    def tell(self, kind: Kind, severity: Severity, says: Words, tag: Tag | None = None) -> None:
        """Add a notice that originates outside the core to this node's event log."""
        self.notices.add(notify(boottime_ms(), kind, severity, says, tag=tag).notice)

    def fence_this_node(self, reason: str) -> None:
        """Start to self-fence this node immediately. This cannot be cancelled."""
        if self._fencing is None and self._tasks is not None:
            fence = fence_myself(reason, self.config.self_fence)
            self._fencing = self._tasks.create_task(fence, name="self-fence")

    def _noticed(self) -> None:
        if self._notifier is not None:
            self._notifier.wake()
        self.history.noticed()

    def log_line(self, tag: str, line: str) -> None:
        """Log a line of output from the kit or script of the resource `tag`."""
        _log.info("%s: %s", tag, line)

    def _stepped(self, parts: NodeContext, effects: list[Effect]) -> None:
        """Pass the core's new state and deadlines to the components, then execute the step's effects."""
        assert self._work is not None
        self._say_how_long(parts)
        self._work.see(parts)
        self._agreements.stepped(parts)
        for effect in effects:
            self._perform(effect)

    def _say_how_long(self, parts: NodeContext) -> None:
        """Update the self-fence deadline, and the time until which each hierarchy's kits may act.

        This must happen before any effect of the step is executed.
        """
        self.lifeline.follow(parts)
        for name in parts.machines:
            self._may_act_until[name] = parts.may_act_until(name, parts.state.stepped_at)

    def _warn_of(self, kind: Kind, tag: Tag, text: str) -> None:
        """Emit a warning that a resource's kit raised between two quick checks."""
        self.tell(kind, Severity.WARNING, text, tag)

    def _progressed(self, tag: Tag, text: str) -> None:
        if self._work is not None:
            self._work.actions.progressed(tag, text)

    def progress_of(self, tag: Tag) -> str:
        """Return the progress that a resource's kit last reported for its current action, or "" if none."""
        return self._work.actions.progress_of(tag) if self._work is not None else ""

    def _time_left_ms(self, hierarchy: HierarchyId) -> int:
        return self._may_act_until.get(hierarchy, NEVER) - boottime_ms()

    # Execution of the core's effects

    def _perform(self, effect: Effect) -> None:  # noqa: C901, PLR0912 (one line for each kind of effect)
        assert self._work is not None
        match effect:
            case Persist():
                self._keeper.keep(effect)
            case Publish(report):
                self.comm.publish(report)
            case Send(to, message):
                self.comm.send(to, message)
            case AskArbiter():
                self.outside.ask_arbiter(effect)
            case ProbeOutside():
                self.outside.probe()
            case Fence(node):
                self.outside.fence(node)
            case SayGoodbye():
                self._goodbye.set()  # `_shut_down` sends the goodbye.
            case StartAction():
                self._work.actions.start(effect)
            case CancelAction(action):
                self._work.actions.cancel(action)
            case ControlKit():
                self._work.controls.start(effect)
            case FenceMyself(reason):
                self.fence_this_node(reason)
            case Answer():
                self._requests.answered(effect)
            case Notify(notice):
                self.notices.add(notice)

    async def _leave(self) -> None:
        """Announce the shutdown to peers, wait briefly for running kit actions, and flush the event logs.

        The next run of the agent repeats any action that is interrupted.
        """
        assert self._work is not None
        self.feed(Stopping(boottime_ms()))
        try:
            async with asyncio.timeout(AGREE_LIMIT_S):
                await self._goodbye.wait()
        except TimeoutError:
            self.tell(Kind.UNGUARDED, Severity.ALARM, say("stops-unagreed"))
        else:
            if self._before_goodbye is not None:
                await self._before_goodbye()
                self._steps.end()
            # The reboot of a self-fence also stops the agent. Peers must see that as a failure.
            if self._fencing is None:
                await self.comm.goodbye()
        try:
            async with asyncio.timeout(LEAVE_LIMIT_S):
                await self._work.actions.idle()
        except TimeoutError:
            _log.warning(
                "Some resource actions are still running after %g s; stopping the agent anyway.",
                LEAVE_LIMIT_S,
            )
        await self.notices.flush()
        await self.history.flush()
