"""The participant of cluster-wide configuration changes: executes a coordinator's requests on this node.

The coordinator's own node takes part in the same way as its peers. `protocol` makes the decisions.
"""

import asyncio
from typing import Literal

import msgspec

from agent.api.requests.overrides import DATA_OVERRIDES
from agent.comm.rpc import Method, json_of
from agent.core.text.phrases import Phrase, message
from agent.executor.starts.preflight import ResourceProblem
from agent.reconfig import protocol
from agent.reconfig.history import PendingVersion, Version
from agent.reconfig.protocol import Base, Lineage, Participation, State
from agent.reconfig.reload import PREVIEW_TIMEOUT_S, RESPONSE_TIMEOUT_S, Reloader
from agent.runtime.context import ServiceContext
from agent.runtime.request_status import Status
from agent.runtime.result import Result

VALIDATE_TIMEOUT_S = PREVIEW_TIMEOUT_S + 4.0  # the RPC timeout of the longest request


class ConfigRequest(msgspec.Struct, frozen=True):
    """An RPC request for a step of the two-phase commit, or for a peer's version or configuration text."""

    do: Literal["preview", "reserve", "free", "apply", "version", "text"]
    by: str = ""  # the node that coordinates the change
    number: int = 0  # the new version number, or 0 if the change creates no version
    text: str = ""
    name: str = ""  # the name of the file that `text` came from, for error messages
    user: str = ""  # the user who requested the change
    attempt: str = ""  # see `Participation.attempt`
    change: str = ""  # the id of the new version
    base: Base | None = None  # None if the base version is not to be checked
    ancestors: tuple[str, ...] = ()  # the ids of the versions that the new version supersedes
    await_owners: bool = False  # whether other nodes are stopping resources for the change at the same time
    allow: tuple[str, ...] = ()  # the operator's overrides


class ConfigResponse(msgspec.Struct, frozen=True):
    """An RPC response with the result of the request and the responder's active configuration version."""

    accepted: bool = True
    words: str = ""  # the result message, in English
    number: int = 0  # the number of the responder's active version
    time: float = 0.0  # the Unix time at which that version was activated
    digest: str = ""
    applied: bool = False  # whether that version was applied cluster-wide
    text: str = ""
    warnings: tuple[str, ...] = ()
    state: State = State.UNKNOWN  # the state of the request's change on the responder
    order: str = ""  # see `Config.order`
    lineage: Lineage = Lineage()
    committing: str = ""  # the id of the change that the responder is committing, or ""
    problems: tuple[ResourceProblem, ...] = ()  # see `Result.problems`


# The time that the other nodes get to finish a commit after this node has, before a difference is reported.
SETTLE_TIME_S = 5.0
CONFIGURATION = Method("configuration", json_of(ConfigRequest), json_of(ConfigResponse), VALIDATE_TIMEOUT_S)


class Participant:
    """Prepares and commits cluster-wide changes on this node, one at a time, and reports their state."""

    def __init__(self, context: ServiceContext, reloader: Reloader) -> None:
        self._context, self._reloader, self._history = context, reloader, reloader.history
        self._part = Participation()
        self._commit_task: asyncio.Task[Result] | None = None
        self._commit_result = Result.done()  # the result of the commit that `_part` describes
        self._settling_until_s = 0.0
        context.rpc.register(CONFIGURATION, self.handle)

    @property
    def busy_with(self) -> str:
        """Return the coordinator of the change in which this node is taking part, or "" if there is none."""
        return self._part.coordinator if self._part.is_busy(self._context.clock.monotonic()) else ""

    @property
    def is_settling(self) -> bool:
        """Return whether this node committed a change so recently that peers may not report it yet."""
        return self._context.clock.monotonic() < self._settling_until_s

    @property
    def is_prepared(self) -> bool:
        """Return whether this node is reserved for a change whose commit has not arrived yet."""
        return self._part.state_at(self._context.clock.monotonic()) is State.PREPARED

    @property
    def latest_change(self) -> str:
        """Return the id of the latest change that this node has started to commit, or ""."""
        return self._part.change or self.lineage().applied

    def lineage(self) -> Lineage:
        """Return the lineage of this node's latest version."""
        return self._history.lineage(self._context.config, self._reloader.rolling_restart.pending_config)

    async def handle(self, request: ConfigRequest) -> ConfigResponse:
        """Execute a request, and add this node's version and the state of the change to the response."""
        result = await self._execute(request)
        state = await self._state_of(request) if request.change else State.IDLE
        # A commit that failed because of the disk may have been completed since.
        was_resumed = self._part.state is State.REJECTED and state not in {State.REJECTED, State.UNKNOWN}
        if request.change and self._part.change == request.change and not was_resumed:
            result = self._commit_result
        config, newest = self._context.config, self._history.versions.newest
        return ConfigResponse(
            accepted=result.accepted,
            words=result.text,
            number=newest.number if newest else 0,
            time=newest.time if newest else 0.0,
            digest=config.digest,
            applied=newest is not None and newest.applied,
            text=config.text if request.do == "text" else "",
            warnings=result.warnings,
            state=state,
            order=config.order,
            lineage=self.lineage(),
            committing=self._part.change if self._part.state is State.COMMITTING else "",
            problems=result.problems,
        )

    async def catch_up(self, request: ConfigRequest, local: Lineage) -> Result | None:
        """Validate and commit a version that this node missed, provided that its lineage is still `local`.

        Return None if another change has come first.
        """
        result = await self._reloader.preview(request.text, committed=True)
        if self.busy_with or self.lineage() != local:
            return None
        if not result.accepted:
            return result
        part = Participation(State.COMMITTING, request.by, change=request.change)
        return await asyncio.shield(self._start_commit(part, request, late=True))

    async def _execute(self, request: ConfigRequest) -> Result:
        if request.do in {"version", "text", "free"}:
            step = self._part.release if request.do == "free" else self._part.renew
            self._part = step(request.by, request.attempt, self._context.clock.monotonic())
            return Result.done()
        if rejection := await self._history.check_loaded():
            return Result.rejected(rejection)
        if request.do == "preview":
            return await self._validate(request)
        return await (self._prepare(request) if request.do == "reserve" else self._commit(request))

    async def _validate(self, request: ConfigRequest) -> Result:
        allow = request.allow
        if request.base and not self.lineage().includes_applied(request.base.lineage):
            allow = DATA_OVERRIDES  # This node would judge the committed versions that it has missed.
        result = await self._reloader.preview(request.text, request.name, allow=allow)
        conflict = self._check_base(request)
        return Result.rejected(conflict) if conflict else result

    def _check_base(self, request: ConfigRequest) -> Phrase | None:
        return None if request.base is None else protocol.check_base(request.base, self.lineage())

    async def _prepare(self, request: ConfigRequest) -> Result:
        prepared = self._part.prepare(request.by, request.attempt, self._context.clock.monotonic())
        if prepared is None:
            return Result.rejected(message("apply-busy", node=self._part.coordinator))
        self._part = prepared
        return await self._validate(request)

    async def _commit(self, request: ConfigRequest) -> Result:
        """Start to commit a prepared change, and wait up to `RESPONSE_TIMEOUT_S` for the result."""
        now_s = self._context.clock.monotonic()
        part = self._part.commit(request.by, request.attempt, request.change, now_s)
        if part is None:
            return Result.rejected(message("apply-not-prepared"))
        await asyncio.wait({self._start_commit(part, request, late=False)}, timeout=RESPONSE_TIMEOUT_S)
        return self._commit_result

    def _start_commit(
        self, part: Participation, request: ConfigRequest, *, late: bool
    ) -> asyncio.Task[Result]:
        self._part, self._commit_result = part, Result(Status.PENDING, message("apply-committing"))
        self._commit_task = asyncio.create_task(self._activate(request, late=late), name="commit")
        return self._commit_task

    async def _activate(self, request: ConfigRequest, *, late: bool) -> Result:
        """Activate the requested version. `late` means that this node missed the change."""
        version = Version(
            number=request.number,
            digest="",
            text=request.text,
            time=self._context.clock.time(),
            node=request.by,
            applied=True,
            change=request.change,
            ancestors=request.ancestors,
            skipped=self._history.skipped_by_next(),
        )
        how = message("applied-while-away" if late else "applied-to-all")
        how = message("applied-by", how=how, user=request.user) if request.user else how
        try:
            self._commit_result = await self._reloader.commit(
                request.text,
                PendingVersion(version, how) if request.number else None,
                # The node's own file may have been reloaded since the first phase.
                precondition=lambda: self._check_base(request),
                await_owners=request.await_owners,
            )
        finally:
            self._part = self._part.finish(self._commit_result.status)
        if self._commit_result.accepted:
            heartbeat_s = self._context.config.cluster.heartbeat.interval_ms / 1_000
            self._settling_until_s = self._context.clock.monotonic() + SETTLE_TIME_S + heartbeat_s
        return self._commit_result

    async def _state_of(self, request: ConfigRequest) -> State:
        """Return the state of the request's change on this node."""
        state = self._state_in_memory(request)
        if state not in {State.IDLE, State.REJECTED}:
            return state
        # A commit that a crash or a hung disk interrupted may still complete.
        is_interrupted = await self._reloader.has_interrupted_commit(request.change)
        return State.UNKNOWN if is_interrupted else self._state_in_memory(request)

    def _state_in_memory(self, request: ConfigRequest) -> State:
        part, pending = self._part, self._history.pending
        state = part.state_at(self._context.clock.monotonic())
        is_this_change = part.change == request.change
        is_this_attempt = bool(request.attempt) and part.attempt == request.attempt
        if not self._history.versions.loaded:
            return State.UNKNOWN
        is_busy = state in {State.PREPARED, State.COMMITTING}
        if (is_this_attempt and is_busy) or (is_this_change and state is State.COMMITTING):
            return state
        if self._history.is_cancelled(request.change, self._reloader.latest_config):
            return State.CANCELLED
        if pending is not None and request.change in {pending.version.id, *pending.version.skipped}:
            is_scheduled = self._reloader.rolling_restart.pending_config is not None
            return State.AWAITING_RESTART if is_scheduled else State.COMMITTING
        if request.change in self._history.known():
            return State.ACTIVE
        # A prepared node does not know the id of the version yet, so it may be prepared for this change.
        return state if is_this_change or (state is State.PREPARED and not request.attempt) else State.IDLE
