"""The running agent: feeds the core what happens, and performs what it answers.

Keeps:
- effects of a step in the order of the step;
- the loop is never blocked: disks, AWS and processes are waited for in threads and children;
- a critical task or a step that breaks ends the agent, loudly; the applications it looks after go on.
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

LEAVE_LIMIT_S = 4.0  # for actions in progress to end when the agent stops
OVERDUE_INTERVALS = 10  # without a step for so many heartbeat intervals the agent doesn't work any more

_log = logging.getLogger(__name__)


class _Stored(NamedTuple):
    """The state that the previous run left on disk."""

    store: Store
    loaded: Loaded
    notices: NoticeLog
    ran_until: float | None  # end of the previous run, in seconds since the epoch


class Agent:
    """One node's agent. Construct it with `open`, then call `run`."""

    @classmethod
    async def open(
        cls, me: NodeId, config: Config, keyring: Keyring, *, state_dir: Path, runtime_dir: Path, version: str
    ) -> Agent:
        """Load the state of the previous run and construct the agent. Raise StoreError or KitBroken."""
        store, notices = Store(state_dir / "state.db", version), NoticeLog(state_dir / "events.jsonl", me)
        loaded = await store.load()
        await notices.load()
        stored = _Stored(store, loaded, notices, await downtime.ran_until(state_dir / "journal"))
        agent = cls(
            me, config, keyring, stored, state_dir=state_dir, runtime_dir=runtime_dir, version=version
        )
        if loaded.by_the_first_release:  # from now on a configuration is kept beside it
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
            [each for each in config.cluster.nodes if each != me],
            self.notices,
            colleagues=self.colleagues,
            path=state_dir / "events-of-others.jsonl",
        )
        self._notifier: Notifier | None = None  # while it runs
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
        self._work: KitExecutor | None = None  # while it runs
        self.consumption = Consumption(
            lambda: self._kits.made, lambda: self._work.actions.checked_ms if self._work is not None else {}
        )
        self._tasks: asyncio.TaskGroup | None = None
        self._fencing: asyncio.Task[None] | None = None
        self._before_goodbye: Callable[[], Awaitable[None]] | None = None
        self._kits.make(config)
        self.node = Node.starting(  # after the slow steps, which the core would report as a pause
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
        """Run until `stop` is called; raises OSError (in a group) if a comm path's port is taken."""
        try:
            self.feed(await self.lifeline.start())
            async with asyncio.TaskGroup() as group:
                self._tasks = group
                warn = partial(self._warn_of, Kind.DUTY_BROKE)
                self._work = work = KitExecutor(
                    group, self.feed, warn, self._standbys, pretences=self.pretences
                )
                work.use(self._kits.made)
                work.duties.withdraw_removed(self._standbys.removed_kits(self.me, self._kits))
                self._steps.begin(self.node)
                workers = self.supervisor.start(group, *self._jobs())
                await asyncio.sleep(0)  # comm has its ports by now, or has failed
                if not workers[0].done():
                    self.notices.add(downtime.started(self.version, self._ran_until))
                    self.running.set()
                self.feed(Tick(boottime_ms()))
                await self._stop.wait()
                if self._steps.defect is not None:
                    raise self._steps.defect
                await self._leave()
                work.abandon()
                for task in (*workers, self._fencing):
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
        """Return the agent's own tasks. `run` relies on comm being the first."""
        return (
            critical("comm", self.comm.run),
            critical("addresses", partial(watch_addresses, self.me, self.config, self.feed)),
            critical("clock", partial(tell_time, self.feed)),
            critical("store", self._keeper.run),
            critical("rpc", self.colleagues.run),  # a failing handler costs only its request
            critical("lifeline", self.lifeline.run),
            restartable("notices", self.notices.run),
            restartable("notify", self._notify),
            restartable("history", self.history.run),
            restartable("readiness", self.readiness.run),
            restartable("aws", self._kits.keep_warm),
            restartable("arbiter", self.outside.warm_up),
        )

    async def _notify(self) -> None:
        """Deliver notices. A notifier cannot run twice, so a restart makes a new one."""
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
        """End cleanly; what runs goes on running."""
        self._stop.set()

    def abort(self, defect: Exception) -> None:
        """End the agent as a failed step of the core does: `run` raises `defect` and says no goodbye."""
        self._steps.abort(defect)

    def stop_with_others(self, before_goodbye: Callable[[], Awaitable[None]]) -> None:
        """The same, and it votes until that is over. Its core doesn't hear the others leave after it."""
        self._before_goodbye = before_goodbye
        self.stop()

    @property
    def works(self) -> bool:
        """Is the core stepped as often as it must be? If not, a watchdog should end this."""
        overdue_ms = OVERDUE_INTERVALS * self.config.cluster.heartbeat.interval_ms
        return boottime_ms() < self.node.state.stepped_at + overdue_ms

    # What happens

    def feed(self, event: Event) -> None:
        """Give the core an event; its effects are performed before this returns."""
        self._steps.feed(event)

    async def command(self, command: Command, user: str = "") -> Answer:
        """Ask the core; it answers each command, within its own limit. `user`: who wants it."""
        return await self._requests.ask(command, user)

    def try_on(self, config: Config) -> Mapping[Tag, Kit[Any]]:
        """The kits that a configuration would have here; raises KitBroken."""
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
        """Put a checked configuration in force; agent.reconfig.reload says what becomes of resources.

        Without the `kits` of `try_on` it may raise KitBroken; then the one before stays.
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
        """Keep the text of a configuration that says the same as the one in force."""
        self.config = replace(
            self.config, text=config.text, text_digest=config.text_digest, notes=config.notes
        )
        self.comm.text_digest = config.text_digest

    async def run_program(self, *argv: str, env: Mapping[str, str]) -> str:
        """As a kit's command is run; raises CommandFailed and OSError."""
        return await self._kits.run(*argv, env=env)

    def tell(self, kind: Kind, severity: Severity, says: Words, tag: Tag | None = None) -> None:
        """A notice of the runtime's own."""
        self.notices.add(notify(boottime_ms(), kind, severity, says, tag=tag).notice)

    def fence_this_node(self, reason: str) -> None:
        """Make it harmless at once; it doesn't come back from that."""
        if self._fencing is None and self._tasks is not None:
            fence = fence_myself(reason, self.config.self_fence)
            self._fencing = self._tasks.create_task(fence, name="fence myself")

    def _noticed(self) -> None:
        if self._notifier is not None:
            self._notifier.wake()
        self.history.noticed()

    def log_line(self, tag: str, line: str) -> None:
        """A line that a kit or its script printed."""
        _log.info("%s: %s", tag, line)

    def _stepped(self, parts: NodeContext, effects: list[Effect]) -> None:
        assert self._work is not None
        self._say_how_long(parts)
        self._work.see(parts)
        self._agreements.stepped(parts)
        for effect in effects:
            self._perform(effect)

    def _say_how_long(self, parts: NodeContext) -> None:
        """Before anything is done: by when this node must be harmless, and until when its kits may act."""
        self.lifeline.follow(parts)
        for name in parts.machines:
            self._may_act_until[name] = parts.may_act_until(name, parts.state.stepped_at)

    def _warn_of(self, kind: Kind, tag: Tag, text: str) -> None:
        """What a kit says between two checks."""
        self.tell(kind, Severity.WARNING, text, tag)

    def _progressed(self, tag: Tag, text: str) -> None:
        if self._work is not None:
            self._work.actions.progressed(tag, text)

    def progress_of(self, tag: Tag) -> str:
        """How far the action in progress for this resource is, as its kit tells; "" if it doesn't."""
        return self._work.actions.progress_of(tag) if self._work is not None else ""

    def _time_left_ms(self, hierarchy: HierarchyId) -> int:
        return self._may_act_until.get(hierarchy, NEVER) - boottime_ms()

    # What is done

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
                self._goodbye.set()  # `_leave` says it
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
        """Say goodbye, and end what is in progress; it is done again by the next life."""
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
            if self._fencing is None:  # a reboot ends the agent: peers must see it die, not leave
                await self.comm.goodbye()
        try:
            async with asyncio.timeout(LEAVE_LIMIT_S):
                await self._work.actions.idle()
        except TimeoutError:
            _log.warning("some actions didn't end within %g s, and are still running", LEAVE_LIMIT_S)
        await self.notices.flush()
        await self.history.flush()
