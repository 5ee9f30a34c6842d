"""Cluster-wide configuration changes by two-phase commit, and catch-up for nodes that missed a change.

In the first phase, every reachable node validates the configuration against its own host and reserves itself
for the change. In the second phase, every reachable node activates it.

Invariants:
- No node changes unless every reachable node has accepted the configuration and the coordinator has quorum.
  Two network partitions therefore cannot apply different changes, except when each of two nodes owns a
  hierarchy through the arbiter's vote.
- Each node admits one change at a time.
- A node that missed a change adopts it on its return if its own configuration is an earlier version. If its
  configuration has diverged, or its file has local edits, nothing is overwritten and an alarm reports the
  difference.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Mapping
from typing import Literal, NamedTuple

import msgspec

from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.config.resolve.workers import is_worker
from agent.config.toml.editor import ConfigEditError
from agent.core.effects import Kind, Severity
from agent.core.enums import PeerStanding
from agent.core.ids import NodeId
from agent.core.messages import RpcRequest
from agent.core.phrases import Phrase, Text, message
from agent.core.protocol_version import NEW_MESSAGE_TYPES
from agent.reconfig.arbiter_migration import ArbiterMigration
from agent.reconfig.drift import ActiveVersion, DriftDetector, HierarchyConflicts, describe_drift
from agent.reconfig.history import PendingVersion, Version
from agent.reconfig.reload import PREVIEW_TIMEOUT_S, Reloader
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result, Status, join_lines

# RPC timeouts for validating a configuration, for activating it, and for a query.
VALIDATE_TIMEOUT_S, COMMIT_TIMEOUT_S, QUERY_TIMEOUT_S = PREVIEW_TIMEOUT_S + 4.0, 12.0, 3.0
RESERVATION_TIMEOUT_S = (
    60.0  # A reservation expires after this time if the coordinator never commits or releases it.
)
POLL_INTERVAL_S = 5.0  # the interval between comparisons with the peers' configurations
# Peers with the same digest are queried too, at this interval, because the digest does not cover comments.
QUERY_ALL_INTERVAL_S = 30.0
RECENT_VERSION_AGE_S = (
    600.0  # Replacing a version younger than this is reported, as the operator may not know of it.
)
CATCH_UP_RETRY_S = (
    60.0  # A rejected catch-up is retried, because a missing script may have been installed since.
)
MAX_TEXT_LENGTH = 700_000  # in characters; a text of this length always fits into one RPC message

_log = logging.getLogger(__name__)


class _ConfigRequest(msgspec.Struct, frozen=True):
    """An RPC request for a step of the two-phase commit, or for a peer's version or configuration text."""

    do: Literal["preview", "reserve", "free", "apply", "version", "text"]
    by: str = ""  # the node that coordinates the change
    number: int = 0  # the new version number, or 0 if the change creates no version
    text: str = ""
    name: str = ""  # the name of the file that `text` came from, for error messages
    user: str = ""  # the user who requested the change


class _ConfigResponse(msgspec.Struct, frozen=True):
    """An RPC response with the result of the request and the responder's latest configuration version."""

    accepted: bool = True
    words: str = ""  # the result message, in English
    number: int = 0  # the number of the responder's latest version
    time: float = 0.0  # the Unix time at which that version was activated
    digest: str = ""
    applied: bool = False  # whether that version was applied cluster-wide
    earlier: list[str] = []  # the digests of the responder's earlier versions
    text: str = ""
    warnings: tuple[str, ...] = ()


CONFIGURATION = Method(
    "configuration",
    json_of(_ConfigRequest),
    json_of(_ConfigResponse),
    max(VALIDATE_TIMEOUT_S, COMMIT_TIMEOUT_S, QUERY_TIMEOUT_S),
)


class _RejectedCatchUp(NamedTuple):
    """A peer's configuration that this node rejected during catch-up, with the time of the next attempt."""

    digest: str = ""
    reason: str = ""
    retry_at: float = 0.0


class ConfigCoordinator:
    """Coordinator and participant of cluster-wide configuration changes on one node.

    It also compares this node's configuration with those of its peers, to catch up on missed changes and to
    report configuration drift.
    """

    def __init__(self, context: ServiceContext, reloader: Reloader, conflicts: HierarchyConflicts) -> None:
        self._context, self._reloader = context, reloader
        self._history = reloader.history
        self.versions = self._history.versions
        # The node that coordinates the change in progress, and the time at which its reservation expires.
        self._reservation: tuple[str, float] = "", 0.0
        self._rejected_catch_up = _RejectedCatchUp()
        self._drift = DriftDetector(context.config.cluster.nodes, context.me)
        self._conflicts = conflicts
        self._next_query_all_s = 0.0
        self._arbiter_migration = ArbiterMigration(
            context, reloader.validator, lambda text: self.apply(text, dry_run=False)
        )
        context.rpc.register(CONFIGURATION, self._handle_request)

    async def run(self) -> None:
        """Load the version history, then catch up with peers and check for drift until cancelled."""
        await self._history.open(self._context.config)
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            await self._compare_with_peers(self._context.clock.monotonic())

    async def apply(
        self, text: str, *, dry_run: bool, base_digest: str = "", name: str = "", user: str = ""
    ) -> Result:
        """Validate `text` on every reachable node, and activate it on all of them if none rejects it.

        The status is REJECTED if any node rejects the change. Otherwise it describes this node only: it is
        DONE even while a peer is still pending, which only the message shows.

        Args:
            text: The new configuration.
            dry_run: Only validate the configuration and report its effects.
            base_digest: The digest of the text that `text` was derived from. If it is given and no longer
                matches the active text, the change is rejected, so that no concurrent change is lost.
            name: The name of the file that `text` came from, for error messages.
            user: The user who requested the change.
        """
        me, reachable = self._context.me, self._reachable_peers()
        if rejection := await self._history.check_loaded() or self._check_can_apply(text, reachable):
            return Result.rejected(rejection)
        if base_digest not in {"", self._context.config.text_digest}:
            return Result.rejected(self._stale_base_message())
        self._reservation = me, self._context.clock.monotonic() + RESERVATION_TIMEOUT_S
        try:
            requested, text = text, await self._arbiter_migration.add_former_arbiter(text, name)
            arbiter_note = "" if text == requested else message("both-arbiters-vote")
            request = _ConfigRequest("preview" if dry_run else "reserve", me, text=text, name=name)
            _, checks = await self._run_on_all(
                reachable, request, self._reloader.preview(text, name), VALIDATE_TIMEOUT_S
            )
            accepted, warnings = all(response.accepted for response in checks.values()), checks[me].warnings
            if dry_run or not accepted:
                await self._run_on_all(reachable, _ConfigRequest("free", me), _no_op(), QUERY_TIMEOUT_S)
                if accepted:
                    return Result.done(join_lines(_format_responses(checks), arbiter_note), warnings)
                unchanged = "" if dry_run else message("apply-unchanged")
                return Result.rejected(join_lines(_format_responses(checks, only_rejections=True), unchanged))
            previous = self.versions.newest
            number = 0 if self._is_active_everywhere(text, checks) else self._next_number(checks)
            request = _ConfigRequest("apply", me, number, text, user=user)
            local_result, commits = await self._run_on_all(
                reachable, request, self._commit(request), COMMIT_TIMEOUT_S
            )
        except ConfigEditError as error:
            return Result.rejected(str(error))
        finally:
            self._reservation = "", 0.0
        unreachable = (node for node in self._remaining_nodes() if node not in {me, *reachable})
        summary = join_lines(
            message("apply-version", number=number) if number else "",
            _format_responses(commits),
            arbiter_note,
            *map(self._catch_up_message, unreachable),
            _replacement_note(previous, self._context.clock.time()) if number else "",
        )
        return Result(
            local_result.status
            if all(response.accepted for response in commits.values())
            else Status.REJECTED,
            summary,
            warnings,
        )

    async def fetch_text(self, node: NodeId) -> str | Rejection:
        """Return the text of a node's active configuration, or the reason why it is unavailable."""
        if node not in self._context.config.cluster.nodes:
            return Rejection(message("unknown-node", node=node))
        if node == self._context.me:
            return self._context.config.text
        try:
            return (await self._call(node, _ConfigRequest("text"), QUERY_TIMEOUT_S)).text
        except PeerUnavailableError as error:
            return Rejection(message("about", what=node, why=str(error)))

    def _reachable_peers(self) -> list[NodeId]:
        return [peer for peer in self._context.peers if not self._context.rpc.unavailable_reason(peer)]

    def _check_can_apply(self, text: str, reachable: list[NodeId]) -> Rejection | None:
        """Return the reason why this node cannot start a cluster-wide change now, or None if it can."""
        context = self._context
        if is_worker(context.me, context.config):
            voters = " or ".join(context.config.guests)
            return Rejection(message("apply-on-worker", node=context.me, voters=voters))
        if self._is_reserved():
            return Rejection(message("apply-busy-retry", node=self._reservation[0]))
        if len(text) > MAX_TEXT_LENGTH:
            return Rejection(message("apply-too-long", length=len(text), limit=MAX_TEXT_LENGTH))
        missing = [peer for peer in context.peers if peer not in reachable]
        for peer in missing:
            if context.cluster.peer_status(peer) is PeerStanding.ALIVE:
                return Rejection(
                    message("apply-peer-too-old", node=peer, why=context.rpc.unavailable_reason(peer))
                )
        if context.cluster.has_majority(context.clock.boottime_ms()):
            return None
        return Rejection(message("apply-no-majority", missing=missing))

    def _remaining_nodes(self) -> list[NodeId]:
        """Return the configured nodes, except those whose host a pending restart will remove or replace."""
        active, pending = (
            self._context.config,
            self._reloader.rolling_restart.pending_config or self._context.config,
        )
        retired = Counter(pending.cluster.replaced) - Counter(active.cluster.replaced)
        return [node for node in active.cluster.nodes if node not in retired]

    def _catch_up_message(self, node: NodeId) -> Phrase:
        """Return a message that explains how an unreachable node will receive the change."""
        if self._context.cluster.protocol_version(node) >= NEW_MESSAGE_TYPES[RpcRequest]:
            return message("apply-later", node=node)
        return message("apply-later-by-hand", node=node, source=str(self._context.config.source))

    def _stale_base_message(self) -> Phrase:
        """Return the rejection message for a change that is based on an outdated configuration text."""
        newest = self.versions.newest
        if newest is None:
            return message("apply-stale-base")
        if newest.text != self._context.config.text:
            return message("apply-stale-comments", number=newest.number)
        return message("apply-stale-version", number=newest.number, node=newest.node)

    def _is_active_everywhere(self, text: str, responses: Mapping[str, _ConfigResponse]) -> bool:
        """Return whether `text` was already applied cluster-wide and is active on all responding nodes."""
        config, newest = self._context.config, self.versions.newest
        peers = [response for name, response in responses.items() if name != self._context.me]
        is_active_locally = newest is not None and newest.applied and config.text == text
        return is_active_locally and all(
            response.applied and response.digest == config.digest for response in peers
        )

    def _next_number(self, responses: Mapping[str, _ConfigResponse]) -> int:
        newest = self.versions.newest
        return 1 + max(
            [newest.number if newest else 0, *(response.number for response in responses.values())]
        )

    def _is_reserved(self) -> bool:
        return bool(self._reservation[0]) and self._context.clock.monotonic() < self._reservation[1]

    async def _run_on_all(
        self, peers: list[NodeId], request: _ConfigRequest, local: Awaitable[Result], timeout_s: float
    ) -> tuple[Result, Mapping[str, _ConfigResponse]]:
        """Send `request` to `peers` while awaiting `local`, the same step on this node.

        Return the local result and the response of every node, starting with this node. A peer that does not
        respond counts as having rejected the request.
        """
        remote = self._context.rpc.call_all(peers, CONFIGURATION, request, timeout_s=timeout_s)
        local_result, (replies, failures) = await asyncio.gather(local, remote)
        replies |= {
            peer: _ConfigResponse(accepted=False, words=str(failure)) for peer, failure in failures.items()
        }
        local_response = _ConfigResponse(
            accepted=local_result.accepted, words=local_result.text, warnings=local_result.warnings
        )
        return local_result, {self._context.me: local_response, **{peer: replies[peer] for peer in peers}}

    async def _call(self, peer: NodeId, request: _ConfigRequest, timeout_s: float) -> _ConfigResponse:
        """Send a configuration request to one peer. Raise PeerUnavailableError if it does not respond."""
        return await self._context.rpc.call(peer, CONFIGURATION, request, timeout_s=timeout_s)

    async def _handle_request(self, request: _ConfigRequest) -> _ConfigResponse:
        """Handle a peer's RPC request, and add this node's latest configuration version to the response."""
        result = await self._execute(request)
        newest = self.versions.newest
        return _ConfigResponse(
            accepted=result.accepted,
            words=result.text,
            number=newest.number if newest else 0,
            time=newest.time if newest else 0.0,
            digest=self._context.config.digest,
            applied=newest is not None and newest.applied,
            earlier=[version.digest for version in self.versions.all()[:-1]],
            text=self._context.config.text if request.do == "text" else "",
        )

    async def _execute(self, request: _ConfigRequest) -> Result:
        """Execute one step of a peer's two-phase commit, reserving or releasing this node as required."""
        if request.do in {"version", "text"}:
            return await _no_op()
        if request.do == "preview":
            return await self._reloader.preview(request.text, request.name)
        if rejection := await self._history.check_loaded():
            return Result.rejected(rejection)
        if self._is_reserved() and self._reservation[0] != request.by:
            return Result.rejected(message("apply-busy", node=self._reservation[0]))
        self._reservation = request.by, self._context.clock.monotonic() + RESERVATION_TIMEOUT_S
        try:
            if request.do == "reserve":
                return await self._reloader.preview(request.text, request.name)
            return await (self._commit(request) if request.do == "apply" else _no_op())
        finally:
            if request.do != "reserve":
                self._reservation = "", 0.0

    async def _commit(self, request: _ConfigRequest, *, late: bool = False) -> Result:
        """Write the requested configuration to the file, activate it and record it in the version history.

        A request with version number 0 creates no new version. `late` means that this node is catching up on
        a change that it missed.
        """
        number, text = request.number, request.text
        version = Version(
            number=number,
            digest="",
            text=text,
            time=self._context.clock.time(),
            node=request.by,
            applied=True,
        )
        how = message("applied-while-away" if late else "applied-to-all")
        how = message("applied-by", how=how, user=request.user) if request.user else how
        self._history.pending = PendingVersion(version, how) if number else None
        result = await self._reloader.apply(text)
        if result.accepted:
            # The reload records no version if the same text was already active through a local edit.
            self._history.record(self._context.config)
        else:
            self._history.pending = None
        return result

    async def _compare_with_peers(self, at_s: float) -> None:
        """Compare configurations with reachable peers, catch up if needed, and update the drift alarms.

        Also complete an arbiter migration once all nodes have the same configuration.
        """
        local_digest, infos = self._context.config.digest, self._context.cluster.peer_info()
        matches = {
            peer: infos[peer].config_digest == local_digest
            for peer in self._reachable_peers()
            if peer in infos
        }
        query_all = at_s >= self._next_query_all_s
        if query_all:
            self._next_query_all_s = at_s + QUERY_ALL_INTERVAL_S
        for peer, is_same in matches.items():
            if (query_all or not is_same) and not self._is_reserved():
                await self._catch_up(peer)
        for peer in self._drift.drifted_peers(matches, at_s):
            should_report = self._drift.should_report(peer, matches)
            if should_report or not self._conflicts.has_config(peer, infos[peer].config_digest):
                await self._inspect_drift(peer, should_report=should_report)
        for peer, is_same in matches.items():
            if is_same:
                self._conflicts.discard_config(peer)
        self._conflicts.report_changes()
        if self._reloader.rolling_restart.pending_config is None:
            await self._arbiter_migration.advance(matches, at_s)
        for peer in self._drift.pop_resolved(matches):
            text = message("config-same", peer=peer, node=self._context.me)
            self._context.emit(Kind.CONFIG_APART, Severity.INFO, text)

    async def _inspect_drift(self, peer: NodeId, *, should_report: bool) -> None:
        """Fetch the configuration of a drifted peer, and raise the alarm if `should_report` is set."""
        try:
            response = await self._call(peer, _ConfigRequest("text"), QUERY_TIMEOUT_S)
        except PeerUnavailableError:
            return
        await self._conflicts.record_config(peer, response.digest, response.text)
        newest = self.versions.newest
        if should_report and newest is not None and response.number and response.digest != newest.digest:
            local = ActiveVersion(self._context.me, newest.number, newest.text, newest.time)
            remote = ActiveVersion(peer, response.number, response.text, response.time)
            text = describe_drift(local, remote, self._conflicts.conflicts_with(peer))
            self._context.emit(Kind.CONFIG_APART, Severity.ALARM, text)
            self._drift.mark_reported(peer)

    async def _catch_up(self, peer: NodeId) -> None:
        """Adopt the peer's configuration if it was applied cluster-wide and this node's is older."""
        try:
            response = await self._call(peer, _ConfigRequest("version"), QUERY_TIMEOUT_S)
            newest, local_digest = self.versions.newest, self._context.config.digest
            is_outdated = (
                newest is not None and newest.number < response.number and local_digest in response.earlier
            )
            recently_rejected = (
                self._rejected_catch_up.digest == response.digest
                and self._context.clock.monotonic() < self._rejected_catch_up.retry_at
            )
            if (
                not response.applied
                or not is_outdated
                or recently_rejected
                or await self._reloader.is_edited()
            ):
                return
            if (
                response.digest == local_digest
                and newest is not None
                and newest.text != self._context.config.text
            ):
                return  # Catching up would overwrite local comment edits that no version contains.
            text = (await self._call(peer, _ConfigRequest("text"), QUERY_TIMEOUT_S)).text
        except PeerUnavailableError:
            return
        result = await self._reloader.preview(text, committed=True)
        if result.accepted:
            result = await self._commit(_ConfigRequest("apply", peer, response.number, text), late=True)
        if result.accepted:
            return
        previous, retry_at = self._rejected_catch_up, self._context.clock.monotonic() + CATCH_UP_RETRY_S
        self._rejected_catch_up = _RejectedCatchUp(response.digest, result.text, retry_at)
        if previous[:2] != self._rejected_catch_up[:2]:
            warning = message("config-not-taken", number=response.number, peer=peer, why=result.message)
            self._context.emit(Kind.CONFIG_REFUSED, Severity.WARNING, warning)


def _replacement_note(version: Version | None, now: float) -> Text:
    """Return a note that a recently applied `version` is being replaced, or "" if it is not recent.

    The operator who applies the new configuration may not know of that version.
    """
    age_s = now - version.time if version is not None else RECENT_VERSION_AGE_S
    if version is None or not version.applied or age_s >= RECENT_VERSION_AGE_S:
        return ""
    return message("apply-replaces", number=version.number, node=version.node, seconds=f"{max(age_s, 0):.1f}")


async def _no_op() -> Result:
    return Result.done()


def _format_responses(responses: Mapping[str, _ConfigResponse], *, only_rejections: bool = False) -> str:
    """Format the nodes' responses as "nodes: message" lines, grouping nodes that sent the same message."""
    nodes_by_message = defaultdict[str, list[str]](list)
    for name, response in responses.items():
        if not (only_rejections and response.accepted):
            nodes_by_message[response.words].append(name)
    return "\n".join(
        f"{', '.join(names)}: {line}"
        for node_message, names in nodes_by_message.items()
        for line in node_message.splitlines() or [""]
    )
