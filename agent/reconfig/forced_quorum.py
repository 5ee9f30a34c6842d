"""The service behind `kage quorum force`, which removes a lost majority of the voters.

Every survivor validates the change, and then schedules an ordinary rolling restart with the new
configuration. The core decides whether quorum may be forced (`agent.core.authority.forced_quorum`).

Invariants:
- No survivor schedules the change unless all survivors have accepted it.
- The change replaces only the configuration from which it was derived.
- If only some survivors have activated the change, the same command on another survivor completes it.
"""

import asyncio
from collections.abc import Iterator, Sequence

import msgspec

from agent.comm.rpc import Method, json_of
from agent.config.edit import without_lost_voters
from agent.config.model import Config
from agent.config.resolve.workers import is_worker
from agent.config.toml.editor import ConfigEditError
from agent.core.authority.election import ARBITER
from agent.core.authority.forced_quorum import after_force, lost_voters
from agent.core.context import NodeContext
from agent.core.effects import Kind, Severity
from agent.core.ids import NodeId
from agent.core.model import VoterList
from agent.core.policy.vote_count import arbiter_errors
from agent.core.text.phrases import Phrase, Text, message
from agent.reconfig.active import replace_config_file
from agent.reconfig.history import PendingVersion, Version, save_pending_restart
from agent.reconfig.reload import Reloader
from agent.reconfig.validation import ConfigRejectedError
from agent.runtime.context import ServiceContext
from agent.runtime.request_status import Status
from agent.runtime.result import Rejection, Result, join_lines, rejection_of
from agent.system.blocking import DiskRunner

DISK_TIMEOUT_S = 10.0
STEP_TIMEOUT_S = 30.0  # The time for one survivor to validate or to schedule the change.


class _ForceRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to a survivor to validate a forced configuration, and optionally to schedule it."""

    text: str
    base: str  # The digest of the configuration from which `text` was derived.
    by: str  # The node that received the command.
    user: str
    number: int = 0  # The version number under which to schedule the text, or 0 to only validate it.


class _ForceResponse(msgspec.Struct, frozen=True):
    """A survivor's response: the reason for a rejection or "", and the number of its latest version."""

    rejection: str = ""
    number: int = 0


FORCE_QUORUM = Method("force-quorum", json_of(_ForceRequest), json_of(_ForceResponse), STEP_TIMEOUT_S)


class ForcedQuorum:
    """Coordinator and participant of a forced change of the voters on one node."""

    def __init__(self, context: ServiceContext, core: NodeContext, reloader: Reloader) -> None:
        self._context, self._core, self._reloader = context, core, reloader
        self._disk, self._lock = DiskRunner(DISK_TIMEOUT_S), asyncio.Lock()
        context.rpc.register(FORCE_QUORUM, self._handle_request)

    async def force(self, nodes: Sequence[NodeId], *, dry_run: bool, user: str) -> Result:
        """Remove `nodes`, and the arbiter if it is unavailable, on every survivor.

        With `dry_run`, only validate the change, and describe its effects and its risk.
        """
        context, active = self._context, self._context.config
        if rejection := self._check_request(nodes):
            return Result.rejected(rejection)
        lost = [*dict.fromkeys(nodes), *([ARBITER] if arbiter_errors(self._core.state) else [])]
        try:
            text = await asyncio.to_thread(without_lost_voters, active.text, lost)
            config = await self._reloader.validator.read(text)
        except (ConfigEditError, ConfigRejectedError) as error:
            return Result.rejected(message("force-invalid", why=str(error)))
        request = _ForceRequest(text=text, base=active.digest, by=context.me, user=user)
        responses = await self._call_survivors(config, request)
        if rejections := _rejections(responses):
            return Result.rejected(join_lines(*rejections))
        if dry_run:
            return Result.done(join_lines(*self._describe(config)))
        next_steps = list(self._describe_mirrors(config))
        number = 1 + max(response.number for response in responses.values())
        responses = await self._call_survivors(config, msgspec.structs.replace(request, number=number))
        if rejections := _rejections(responses):
            return Result.rejected(join_lines(*rejections, message("force-incomplete")))
        return Result(Status.PENDING, join_lines(_describe_change(active, config), *next_steps))

    def _check_request(self, nodes: Sequence[NodeId]) -> Rejection | None:
        """Return the reason why this node cannot coordinate the removal of `nodes`, or None if it can."""
        context, cluster = self._context, self._context.config.cluster
        if is_worker(context.me, context.config):
            voters = " or ".join(context.config.guests)
            return Rejection(message("apply-on-worker", node=context.me, voters=voters))
        for node in nodes:
            if node not in cluster.nodes and node in cluster.replaced:
                return Rejection(message("force-already-removed", node=node))
            if node not in cluster.nodes:
                return Rejection(message("unknown-node", node=node))
        return rejection_of(self._core.authority.force_rejection(tuple(nodes), context.clock.boottime_ms()))

    async def _call_survivors(self, config: Config, request: _ForceRequest) -> dict[NodeId, _ForceResponse]:
        """Send `request` to every node of `config`, this node last. A failed call counts as a rejection."""
        me = self._context.me
        peers = [node for node in config.cluster.nodes if node != me]
        responses, failures = await self._context.rpc.call_all(peers, FORCE_QUORUM, request)
        responses |= {peer: _ForceResponse(str(failure)) for peer, failure in failures.items()}
        if not _rejections(responses):
            responses[me] = await self._handle_request(request)
        return responses

    async def _handle_request(self, request: _ForceRequest) -> _ForceResponse:
        async with self._lock:
            rejection = await self._reloader.history.check_loaded() or await self._execute(request)
        newest = self._reloader.history.versions.newest
        return _ForceResponse(str(rejection or ""), newest.number if newest else 0)

    async def _execute(self, request: _ForceRequest) -> Rejection | None:
        """Validate the requested configuration on this node, and schedule it if the request has a number."""
        try:
            config = await self._reloader.validator.read(request.text)
        except ConfigRejectedError as error:
            return Rejection(error.message)
        context, active = self._context, self._context.config
        if config.digest == active.digest:
            return None
        if request.base != active.digest:
            return Rejection(message("force-other-config", node=context.me, peer=request.by))
        reason = self._core.authority.membership_change_rejection(config.cluster, context.clock.boottime_ms())
        if reason or not request.number:
            return rejection_of(reason)
        return await self._schedule(config, request)

    async def _schedule(self, config: Config, request: _ForceRequest) -> Rejection | None:
        """Write the configuration file, log the command, and schedule the restart that activates the file."""
        context, active, restart = self._context, self._context.config, self._reloader.rolling_restart
        version = Version(
            number=request.number,
            digest="",
            text=config.text,
            time=context.clock.time(),
            node=request.by,
            applied=True,
            ancestors=self._reloader.history.known(),
            skipped=self._reloader.history.skipped_by_next(),
        )
        pending = PendingVersion(version, _attribute(message("forced"), request.user))
        superseded, self._reloader.history.pending = self._reloader.history.pending, pending

        def write() -> None:
            save_pending_restart(context.state_dir, pending)
            replace_config_file(active.source, config.text, self._reloader.latest_config.text)

        try:
            await self._disk.run(write)
        except OSError as error:
            self._reloader.history.pending = superseded
            source = str(error.filename or active.source)
            return Rejection(message("config-unwritable", source=source, why=str(error.strerror)))
        text = _attribute(_describe_change(active, config), request.user)
        context.emit(Kind.QUORUM_FORCED, Severity.ALARM, text)
        restart.schedule(config)
        return None

    def _describe(self, config: Config) -> Iterator[Text]:
        """Yield the effects and the risks of activating the forced configuration `config`."""
        before, after = self._context.config.cluster, config.cluster
        yield message("force-would", lost=_lost_names(self._context.config, config), nodes=list(after.nodes))
        for error in list(arbiter_errors(self._core.state).values())[:1]:
            yield message("force-drops-arbiter", why=error)
        remaining = {spec.name for spec in after.hierarchies}
        if deleted := [spec.name for spec in before.hierarchies if spec.name not in remaining]:
            yield message("force-deletes", hierarchies=deleted)
        yield message("force-risk")
        yield from self._describe_mirrors(config)

    def _describe_mirrors(self, config: Config) -> Iterator[Phrase]:
        """Yield the next step for each mirrored hierarchy that has no in-sync replica after the change."""
        lost = lost_voters(self._context.config.cluster.forced, config.cluster.forced)
        voter_list = VoterList(number=self._core.state.quorum.voter_list.number + 1)
        for spec in config.cluster.hierarchies:
            register = self._core.authority.register(spec.name)
            writers = after_force(register, lost, voter_list).in_sync
            if spec.replicated and writers and set(writers).isdisjoint(spec.nodes):
                best = max(spec.nodes, key=lambda node: node in register.in_sync)
                yield message(
                    "force-mirror-unsure" if best in register.in_sync else "force-mirror-stale",
                    hierarchy=spec.name,
                    node=best,
                    lost=list(writers),
                    tag=spec.replicated[0],
                )


def _rejections(responses: dict[NodeId, _ForceResponse]) -> list[Phrase]:
    return [
        message("about", what=node, why=response.rejection)
        for node, response in responses.items()
        if response.rejection
    ]


def _lost_names(before: Config, after: Config) -> list[Text]:
    lost = lost_voters(before.cluster.forced, after.cluster.forced)
    return [message("the-arbiter") if voter == ARBITER else voter for voter in lost]


def _describe_change(before: Config, after: Config) -> Phrase:
    return message("quorum-forced", lost=_lost_names(before, after), nodes=list(after.cluster.nodes))


def _attribute(text: Phrase, user: str) -> Phrase:
    return message("asked-by", what=text, user=user) if user else text
