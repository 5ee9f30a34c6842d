"""The coordinator of cluster-wide configuration changes, and catch-up for nodes that missed a change.

A change is a two-phase commit, which docs/development/protocol.md specifies. In the first phase, every
reachable node checks the base version, validates the configuration against its own host and reserves itself.
In the second phase, the nodes that must stop resources activate the configuration, and then the others do.

Invariants:
- No node changes unless every reachable node has accepted the configuration and the coordinator has quorum.
  Two network partitions therefore cannot apply different changes, except when each of two nodes owns a
  hierarchy through the arbiter's vote. That vote also lets an owner delete a hierarchy directly after it has
  stopped it, but change nothing else.
- A change continues if its caller is cancelled. Once one node has activated it, the other nodes catch up even
  if the coordinator crashes.
- A node that missed a change adopts it on its return if its own configuration is an earlier version. If its
  configuration has diverged, or its file has local edits, nothing is overwritten and an alarm reports the
  difference.
"""

import asyncio
import secrets
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

import msgspec

from agent.comm.rpc import PeerUnavailableError
from agent.config.deletion import only_deletes
from agent.config.load import digest_of
from agent.config.model import Config
from agent.config.resolve.workers import is_worker
from agent.config.toml.editor import ConfigEditError
from agent.core.effects import Kind, Severity
from agent.core.enums import PeerStanding
from agent.core.ids import NodeId
from agent.core.text.output import attach_output
from agent.core.text.phrases import Phrase, Text, message
from agent.reconfig import protocol
from agent.reconfig.arbiter_migration import ArbiterMigration
from agent.reconfig.consequences.impact import stop_timeout_s
from agent.reconfig.deletions import describe_inherited_stops
from agent.reconfig.drift import ActiveVersion, DriftDetector, HierarchyConflicts, describe_drift
from agent.reconfig.history import Version
from agent.reconfig.participant import (
    CONFIGURATION,
    VALIDATE_TIMEOUT_S,
    ConfigRequest,
    ConfigResponse,
    Participant,
)
from agent.reconfig.progress import ChangeResult, format_responses, summarize
from agent.reconfig.protocol import RESERVATION_TIMEOUT_S, Base, Lineage, State
from agent.reconfig.reload import Reloader
from agent.reconfig.validation import ConfigRejectedError
from agent.runtime.context import ServiceContext
from agent.runtime.request_status import Status
from agent.runtime.result import Rejection, join_lines

# A stop releases the lease, so the vote for it excludes no other node for long. This limit is shorter than
# the time that the first phase of any change may take after the check of the quorum.
DELETION_WINDOW_MS = 15_000
COMMIT_TIMEOUT_S = 12.0  # After this time, the caller gets a pending result and the commit continues.
QUERY_TIMEOUT_S = 3.0
COMMIT_POLL_S = 0.25  # the interval between queries for the state of a commit
POLL_INTERVAL_S = 5.0  # the interval between comparisons with the peers' configurations
# Peers with the same digest are queried too, at this interval, because the digest does not cover comments or
# the order of tables.
QUERY_ALL_INTERVAL_S = 30.0
# Replacing a version younger than this is reported, as the operator may not know of it.
RECENT_VERSION_AGE_S = 600.0
# A rejected catch-up is retried, because a missing script may have been installed since.
CATCH_UP_RETRY_S = 30.0
# In bytes of JSON, as the text is sent. The rest of the 1 MiB of an RPC message is left for the other fields.
MAX_TEXT_LENGTH = 1_000_000

_Responses = dict[NodeId, ConfigResponse]


def check_size(text: str) -> Rejection | None:
    """Return a rejection if a configuration is too large to be sent to the other nodes."""
    if (length := len(msgspec.json.encode(text))) > MAX_TEXT_LENGTH:
        return Rejection(message("apply-too-long", length=length, limit=MAX_TEXT_LENGTH))
    return None


class _Commit(NamedTuple):
    """The second phase of a change that this node coordinates."""

    task: asyncio.Task[None]
    request: ConfigRequest
    responses: _Responses  # the latest response of each participant, which the task updates
    notes: Text  # the messages that follow those of the nodes
    warnings: tuple[str, ...]


class _RejectedCatchUp(NamedTuple):
    """A peer's configuration that this node rejected during catch-up, with the time of the next attempt."""

    digest: str = ""
    reason: str = ""
    retry_at: float = 0.0


class ConfigCoordinator:
    """Coordinator of cluster-wide configuration changes on one node.

    It also compares this node's configuration with those of its peers, to catch up on missed changes and to
    report configuration drift.
    """

    def __init__(self, context: ServiceContext, reloader: Reloader, conflicts: HierarchyConflicts) -> None:
        self._context, self._reloader = context, reloader
        self._history = reloader.history
        self.versions = self._history.versions
        self._participant = Participant(context, reloader)
        reloader.is_committed = self._is_committed
        self._is_preparing = False
        self._commit: _Commit | None = None  # the latest one
        self._reordered = set[NodeId]()  # the peers that have this node's digest but another order of tables
        self._rejected_catch_up = _RejectedCatchUp()
        self._drift = DriftDetector(context.config.cluster.nodes, context.me)
        self._conflicts = conflicts
        self._next_query_all_s = 0.0
        self._arbiter_migration = ArbiterMigration(
            context,
            reloader.validator,
            lambda text: self.apply(text, dry_run=False, base_digest=context.config.text_digest),
        )

    @property
    def is_changing(self) -> bool:
        """Return whether a cluster-wide change is in progress, so that the nodes are expected to differ."""
        return bool(self._busy_with()) or self._participant.is_settling

    @property
    def base_digest(self) -> str:
        """Return the digest of the text that the next change replaces, which may await a restart."""
        return self._participant.lineage().text_digest

    async def run(self) -> None:
        """Load the version history, then catch up with peers and check for drift until cancelled."""
        await self._history.open(self._context.config)
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            await self._compare_with_peers(self._context.clock.monotonic())

    async def apply(
        self,
        text: str,
        *,
        dry_run: bool,
        base_digest: str = "",
        name: str = "",
        user: str = "",
        overwrite: bool = False,
        timeout_s: float | None = None,
        allow: Collection[str] = (),
    ) -> ChangeResult:
        """Validate `text` on every reachable node, and activate it on all of them if none rejects it.

        The status is DONE if the configuration is active on all of these nodes, and REJECTED if it is active
        on none and never will be. Otherwise it is PENDING, and `progress` reports the result later.

        Args:
            text: The new configuration.
            dry_run: Only validate the configuration and report its effects.
            base_digest: The digest of the text that `text` was derived from. If it is given and this node has
                another text by now, the change is rejected, so that no concurrent change is lost.
            name: The name of the file that `text` came from, for error messages.
            user: The user who requested the change.
            overwrite: Discard versions that other nodes have and this node lacks, including their file edits.
            timeout_s: The time after which to return a pending result. The first phase is always completed.
            allow: The operator's `OVERRIDES`.
        """
        started_s = self._context.clock.monotonic()
        rejection = check_size(text) or await self._history.check_loaded()
        has_quorum = rejection is None and await self._has_quorum_for(text)
        reachable, lineage = self._reachable_peers(), self._participant.lineage()
        if rejection := rejection or self._check_can_apply(reachable, has_quorum=has_quorum):
            return ChangeResult(Status.REJECTED, rejection.message)
        if base_digest not in {"", lineage.text_digest}:
            return ChangeResult(Status.REJECTED, self._stale_base_message(lineage))
        self._is_preparing = True
        try:
            requested, text = text, await self._arbiter_migration.add_former_arbiter(text, name)
            base = Base(lineage=lineage, text_digest=digest_of(text))
            request = ConfigRequest(
                "preview" if dry_run else "reserve",
                self._context.me,
                text=text,
                name=name,
                user=user,
                attempt=secrets.token_hex(8),
                base=None if overwrite else base,
                allow=tuple(allow),
            )
            arbiter_note = "" if text == requested else message("both-arbiters-vote")
            prepared = await self._prepare(request, [self._context.me, *reachable], base, arbiter_note)
        except ConfigEditError as error:
            return ChangeResult(Status.REJECTED, str(error))
        finally:
            self._is_preparing = False
        if isinstance(prepared, ChangeResult):
            return prepared
        wait_s = COMMIT_TIMEOUT_S
        if timeout_s is not None:
            wait_s = min(wait_s, max(started_s + timeout_s - self._context.clock.monotonic(), 0.0))
        before = self._context.config.cluster
        await asyncio.wait({prepared.task}, timeout=wait_s)
        result = self._result_of(prepared)
        stops = describe_inherited_stops(before, self._context.config.cluster, self._context.cluster)
        return replace(result, warnings=(*result.warnings, *stops))

    async def progress(self, change: str = "") -> ChangeResult | None:
        """Return the current result of the change with this id, by default of the cluster's latest one.

        Any node can do this, also after a restart. Return None if there has been no cluster-wide change.
        """
        context, is_named = self._context, bool(change)
        if not is_named:
            change = await self._find_latest_change()
            if coordinator := self._unnumbered_change_by(change):
                text = message("apply-validating", node=coordinator)
                return ChangeResult(Status.PENDING, text, timeout_s=RESERVATION_TIMEOUT_S)
        if not change:
            return None
        commit = self._commit
        is_running = commit is not None and not commit.task.done()
        if commit is not None and commit.request.change != change:
            commit = None
        if commit is not None:
            result = self._result_of(commit)
            if is_running or result.status is Status.DONE:
                return result
            if result.status is Status.REJECTED and change not in self._history.known():
                return result
        alive = self._live_peers()
        # With two votes, as when a sole survivor adds a node, no change can be made without this node.
        has_quorum = (
            context.cluster.has_majority(context.clock.boottime_ms()) or context.config.cluster.voters <= 2
        )
        missing = [node for node in self._remaining_nodes() if node not in {context.me, *alive}]
        restarting = [
            node for node in self._reloader.rolling_restart.find_restarting_peers(change) if node in missing
        ]
        missing = [node for node in missing if node not in restarting]
        responses = await self._send([context.me, *alive], ConfigRequest("version", change=change))
        responses |= dict.fromkeys(restarting, ConfigResponse(state=State.AWAITING_RESTART))
        states = [response.state for response in responses.values()]
        status = protocol.outcome(states, has_quorum=has_quorum, is_complete=not missing)
        notes = join_lines(*(message("apply-later", node=node) for node in missing))
        result = summarize(status, change, responses, context.config, notes=notes)
        if has_quorum or any(state is not State.ACTIVE for state in states):
            return result
        # The change may have ended long ago. Only a caller that follows this very change waits for quorum.
        text = message("apply-unconfirmed", number=protocol.number_of(change), nodes=list(responses))
        return replace(result, message=text, timeout_s=result.timeout_s if is_named else 0.0)

    async def _find_latest_change(self) -> str:
        """Return the id of the latest change whose second phase has started on a live node, or ""."""
        responses = await self._send(self._live_peers(), ConfigRequest("version"))
        if self._commit is not None and not self._commit.task.done():
            return self._commit.request.change
        of_peers = (peer.committing or peer.lineage.applied for peer in responses.values())
        changes = filter(None, (self._participant.latest_change, *of_peers))
        return max(changes, key=protocol.number_of, default="")

    def _unnumbered_change_by(self, latest: str) -> str:
        """Return the coordinator of a change after `latest` that is still in its first phase, or ""."""
        is_reserved = self._is_preparing or self._participant.is_prepared
        return self._busy_with() if is_reserved and latest in {"", *self._history.known()} else ""

    def _live_peers(self) -> list[NodeId]:
        context = self._context
        return [peer for peer in context.peers if context.cluster.peer_status(peer) is PeerStanding.ALIVE]

    async def _prepare(
        self, request: ConfigRequest, nodes: list[NodeId], base: Base, arbiter_note: Text
    ) -> ChangeResult | _Commit:
        """Run the first phase. Return the result if the change ends here, or else start the second phase."""
        context, dry_run = self._context, request.do == "preview"
        try:
            config = await self._reloader.validator.read(request.text, request.name)
        except ConfigRejectedError:  # Every node reports the error below.
            config = context.config
        if not dry_run and (reason := await self._reloader.check_operations(config)):
            return ChangeResult(Status.REJECTED, reason)
        checks, addresses = await asyncio.gather(
            self._send(nodes, request, VALIDATE_TIMEOUT_S),
            self._reloader.validator.addresses.check(config, request.allow),
        )
        refusals = {node: check for node, check in checks.items() if not check.accepted}
        if refusals or (addresses.taken and not dry_run):
            await self._release(nodes, request)
            unchanged = "" if dry_run else message("apply-unchanged")
            text = join_lines(format_responses(refusals), addresses.refusal, unchanged)
            return ChangeResult(Status.REJECTED, text, refusals=refusals, taken_addresses=addresses.taken)
        notes, warnings = (
            join_lines(arbiter_note, *_overwritten_edits(base, checks), self._cancellation_note(base)),
            (*checks[context.me].warnings, *addresses.warnings),
        )
        if dry_run:
            text = join_lines(format_responses(checks), notes)
            return ChangeResult(Status.DONE, text, warnings, taken_addresses=addresses.taken)
        request = self._commit_request(request, checks)
        notes = join_lines(
            notes,
            *(
                message("apply-later", node=node)
                for node in self._remaining_nodes(config)
                if node not in nodes
            ),
            _replacement_note(self.versions.newest, context.clock.time()) if request.number else "",
        )
        retiring = self._reloader.validator.plan(config).retiring
        owners = self._reloader.validator.nodes_running(retiring).intersection(nodes)
        timeout_s = RESERVATION_TIMEOUT_S + stop_timeout_s(context.config.cluster, retiring)
        responses = dict.fromkeys(nodes, ConfigResponse(state=State.PREPARED))
        task = asyncio.create_task(self._run_commit(request, responses, owners, timeout_s), name="apply")
        self._commit = _Commit(task, request, responses, notes, warnings)
        return self._commit

    def _cancellation_note(self, base: Base) -> Text:
        """Return a note if the change replaces a different version that awaits a restart, or else ""."""
        pending = self._history.pending
        if pending is None or digest_of(pending.version.text) == base.text_digest:
            return ""
        return message("apply-cancels", number=pending.version.number, node=pending.version.node)

    def _commit_request(self, request: ConfigRequest, checks: _Responses) -> ConfigRequest:
        """Build the request of the second phase. Its number is 0 if the text is already active everywhere."""
        config, newest = self._context.config, self.versions.newest
        lineages = [check.lineage for check in checks.values()]
        if (
            newest is not None
            and config.text == request.text
            and all(check.applied and check.digest == config.digest for check in checks.values())
            and all(lineage.applied == newest.id for lineage in lineages)
        ):
            return msgspec.structs.replace(request, do="apply", change=newest.id)
        number = 1 + max(lineage.number for lineage in lineages)
        return msgspec.structs.replace(
            request,
            do="apply",
            number=number,
            change=protocol.version_id(number, digest_of(request.text)),
            ancestors=protocol.merge_ancestors(lineage.known for lineage in lineages),
        )

    async def _run_commit(
        self, request: ConfigRequest, responses: _Responses, owners: Collection[NodeId], timeout_s: float
    ) -> None:
        """Run the second phase: first on the `owners` of the resources that must stop, then on the others.

        If no owner activates the change, the other nodes are released and never receive it.
        """
        others = [node for node in responses if node not in owners]
        if owners:
            first = msgspec.structs.replace(request, await_owners=len(owners) > 1)
            await self._commit_on(owners, first, responses, timeout_s)
            if not any(responses[node].state in {State.ACTIVE, State.AWAITING_RESTART} for node in owners):
                await self._release(others, request)
                responses.update(dict.fromkeys(others, ConfigResponse(state=State.IDLE)))
                return
        await self._commit_on(others, request, responses, timeout_s)

    async def _commit_on(
        self, nodes: Collection[NodeId], request: ConfigRequest, responses: _Responses, timeout_s: float
    ) -> None:
        """Commit on `nodes`, and update `responses` until each has finished or is unreachable, or time is up.

        Querying the other participants renews their reservations.
        """
        context, waiting = self._context, list(nodes)
        query = ConfigRequest("version", request.by, attempt=request.attempt, change=request.change)
        deadline = context.clock.monotonic() + timeout_s

        async def advance(node: NodeId) -> None:
            if node not in nodes:
                await self._send([node], query)
            elif responses[node].state is State.PREPARED:  # The commit has not arrived yet.
                responses[node] = ConfigResponse(state=State.COMMITTING)
                responses.update(await self._send([node], request, COMMIT_TIMEOUT_S))
            else:
                responses.update(await self._send([node], query))

        reserved = list[NodeId]()
        while waiting:
            await asyncio.gather(*map(advance, [*waiting, *reserved]))
            reserved = [
                node for node in responses if node not in nodes and responses[node].state is State.PREPARED
            ]
            waiting = [
                node
                for node in waiting
                if responses[node].state in {State.PREPARED, State.COMMITTING, State.UNKNOWN}
                and (node == context.me or not context.rpc.unavailable_reason(node))
                and context.clock.monotonic() < deadline
            ]
            await asyncio.sleep(COMMIT_POLL_S if waiting else 0)

    def _result_of(self, commit: _Commit) -> ChangeResult:
        """Return the result of a change that this node coordinates, from the responses so far."""
        states = [response.state for response in commit.responses.values()]
        result = summarize(
            protocol.outcome(states, has_quorum=True, is_complete=True),
            commit.request.change,
            commit.responses,
            self._context.config,
            notes=commit.notes,
            is_new=bool(commit.request.number),
        )
        return replace(result, warnings=commit.warnings if result.accepted else ())

    async def _release(self, nodes: Collection[NodeId], request: ConfigRequest) -> None:
        if request.do != "preview":
            await self._send(nodes, ConfigRequest("free", request.by, attempt=request.attempt))

    async def fetch_text(self, node: NodeId) -> str | Rejection:
        """Return the text of a node's active configuration, or the reason why it is unavailable."""
        if node not in self._context.config.cluster.nodes:
            return Rejection(message("unknown-node", node=node))
        if node == self._context.me:
            return self._context.config.text
        try:
            return (await self._call(node, ConfigRequest("text"), QUERY_TIMEOUT_S)).text
        except PeerUnavailableError as error:
            return Rejection(message("about", what=node, why=str(error)))

    def _reachable_peers(self) -> list[NodeId]:
        return [peer for peer in self._context.peers if not self._context.rpc.unavailable_reason(peer)]

    async def _has_quorum_for(self, text: str) -> bool:
        """Return whether a majority of the voters lets this node change the configuration to `text`."""
        context, now_ms = self._context, self._context.clock.boottime_ms()
        if context.cluster.has_majority(now_ms):
            return True
        config, stopped = context.config, context.cluster.stops_committed_since(now_ms - DELETION_WINDOW_MS)
        if not stopped or 2 * (1 + len(self._live_peers())) < len(config.cluster.nodes):
            return False
        return await asyncio.to_thread(only_deletes, config.text, text, stopped) and config is context.config

    def _check_can_apply(self, reachable: list[NodeId], *, has_quorum: bool) -> Rejection | None:
        """Return the reason why this node cannot start a cluster-wide change now, or None if it can."""
        context = self._context
        if is_worker(context.me, context.config):
            voters = " or ".join(context.config.guests)
            return Rejection(message("apply-on-worker", node=context.me, voters=voters))
        if refusal := context.cluster.describe_unsupported_peer():
            return Rejection(refusal)
        if coordinator := self._busy_with():
            return Rejection(message("apply-busy-retry", node=coordinator))
        missing = [peer for peer in context.peers if peer not in reachable]
        for peer in missing:
            if context.cluster.peer_status(peer) is PeerStanding.ALIVE:
                return Rejection(message("about", what=peer, why=context.rpc.unavailable_reason(peer)))
        return None if has_quorum else Rejection(message("apply-no-majority", missing=missing))

    def _remaining_nodes(self, new: Config | None = None) -> list[NodeId]:
        """Return the configured nodes, except those whose host `new` or a pending restart removes."""
        active = self._context.config
        pending = new or self._reloader.latest_config
        retired = Counter(pending.cluster.replaced) - Counter(active.cluster.replaced)
        return [node for node in active.cluster.nodes if node not in retired]

    def _stale_base_message(self, lineage: Lineage) -> Phrase:
        """Return the rejection message for a change that is based on an outdated configuration text."""
        newest = self.versions.newest
        if newest is None:
            return message("apply-stale-base")
        if lineage.number != newest.number:
            return message("apply-stale-pending", number=lineage.number)
        if newest.text != self._context.config.text:
            return message("apply-stale-comments", number=newest.number)
        return message("apply-stale-version", number=newest.number, node=newest.node)

    def _busy_with(self) -> str:
        """Return the coordinator of the change that occupies this node, or "" if there is none."""
        if self._is_preparing or (self._commit is not None and not self._commit.task.done()):
            return self._context.me
        return self._participant.busy_with

    async def _send(
        self, nodes: Collection[NodeId], request: ConfigRequest, timeout_s: float = QUERY_TIMEOUT_S
    ) -> _Responses:
        """Send `request` to `nodes`, which may include this node, and return a response for each.

        A peer that does not respond has not accepted the request, and its state is unknown.
        """

        async def send(node: NodeId) -> ConfigResponse:
            if node == self._context.me:
                return await self._participant.handle(request)
            try:
                return await self._call(node, request, timeout_s)
            except PeerUnavailableError as error:
                return ConfigResponse(accepted=False, words=str(error), state=State.UNKNOWN)

        return dict(zip(nodes, await asyncio.gather(*map(send, nodes)), strict=True))

    async def _call(self, peer: NodeId, request: ConfigRequest, timeout_s: float) -> ConfigResponse:
        """Send a configuration request to one peer. Raise PeerUnavailableError if it does not respond."""
        return await self._context.rpc.call(peer, CONFIGURATION, request, timeout_s=timeout_s)

    async def _compare_with_peers(self, at_s: float) -> None:
        """Compare configurations with reachable peers, catch up if needed, and update the drift alarms.

        Also complete an arbiter migration once all nodes have the same configuration.
        """
        local_digest, infos = self._context.config.digest, self._context.cluster.peer_info()
        matches = {
            peer: infos[peer].config_digest == local_digest and peer not in self._reordered
            for peer in self._reachable_peers()
            if peer in infos
        }
        query_all = at_s >= self._next_query_all_s
        if query_all:
            self._next_query_all_s = at_s + QUERY_ALL_INTERVAL_S
        for peer, is_same in matches.items():
            if (query_all or not is_same) and not self._busy_with():
                await self._catch_up(peer)
        for peer in self._drift.drifted_peers(matches, at_s):
            is_reported = self._context.conditions.get(Kind.CONFIG_APART, peer) is not None
            should_report = self._drift.is_reporter(matches) and not is_reported
            if should_report or not self._conflicts.has_config(peer, infos[peer].config_digest):
                await self._inspect_drift(peer, should_report=should_report)
        for peer, is_same in matches.items():
            if is_same:
                self._conflicts.discard_config(peer)
                text = message("config-same", peer=peer, node=self._context.me)
                self._context.conditions.clear(Kind.CONFIG_APART, peer, text)
        self._conflicts.report_changes()
        if self._reloader.rolling_restart.pending_config is None:
            await self._arbiter_migration.advance(matches, at_s)

    async def _inspect_drift(self, peer: NodeId, *, should_report: bool) -> None:
        """Fetch the configuration of a drifted peer, and raise the alarm if `should_report` is set."""
        try:
            response = await self._call(peer, ConfigRequest("text"), QUERY_TIMEOUT_S)
        except PeerUnavailableError:
            return
        await self._conflicts.record_config(peer, response.digest, response.text)
        newest = self.versions.newest
        differs = response.digest != self._context.config.digest or peer in self._reordered
        if should_report and newest is not None and response.number and differs:
            local = ActiveVersion(self._context.me, newest.number, newest.text, newest.time)
            remote = ActiveVersion(peer, response.number, response.text, response.time)
            text = describe_drift(local, remote, self._conflicts.conflicts_with(peer))
            self._context.conditions.set(Kind.CONFIG_APART, peer, text)

    async def _catch_up(self, peer: NodeId) -> None:
        """Adopt the peer's configuration if it was applied cluster-wide and this node's is older."""
        try:
            response = await self._call(peer, ConfigRequest("version"), QUERY_TIMEOUT_S)
            config = self._context.config
            self._reordered.discard(peer)
            if response.digest == config.digest and response.order != config.order:
                self._reordered.add(peer)
            if not self._should_adopt(response) or await self._has_own_edit(response.digest):
                return
            response = await self._call(peer, ConfigRequest("text"), QUERY_TIMEOUT_S)
        except PeerUnavailableError:
            return
        if not self._should_adopt(response):  # Either node may have changed since the first query.
            return
        local, remote = self._participant.lineage(), response.lineage
        request = ConfigRequest(
            "apply",
            peer,
            response.number,
            response.text,
            change=remote.applied,
            base=Base(lineage=local, text_digest=digest_of(response.text)),
            ancestors=remote.known,
        )
        result = await self._participant.catch_up(request, local)
        if result is None or result.accepted:
            return
        delay_s = CATCH_UP_RETRY_S * self._reloader.backoff_factor(response.digest)
        previous, retry_at = self._rejected_catch_up, self._context.clock.monotonic() + delay_s
        self._rejected_catch_up = _RejectedCatchUp(response.digest, result.text, retry_at)
        if previous[:2] != self._rejected_catch_up[:2]:
            # The response is meant for an operator, and may quote the output of a check.
            reason = attach_output(message("config-rejected-here"), result.text)
            warning = message("config-not-taken", number=response.number, peer=peer, why=reason)
            self._context.emit(Kind.CONFIG_REFUSED, Severity.WARNING, warning)

    async def _has_own_edit(self, digest: str) -> bool:
        """Return whether the file is edited, unless it is a rejected copy of the version with `digest`."""
        rejection = self._reloader.rejection
        return (rejection is None or rejection.digest != digest) and await self._reloader.is_edited()

    async def _is_committed(self, config: Config) -> bool:
        """Return whether a peer has `config` as a cluster-wide version that this node has missed."""
        responses = await self._send(self._reachable_peers(), ConfigRequest("version"))
        return any(peer.digest == config.digest and self._should_adopt(peer) for peer in responses.values())

    def _should_adopt(self, response: ConfigResponse) -> bool:
        """Return whether to catch up now with the version that a peer has reported as active."""
        config, newest, rejected = self._context.config, self.versions.newest, self._rejected_catch_up
        if newest is None or not response.applied:
            return False
        if rejected.digest == response.digest and self._context.clock.monotonic() < rejected.retry_at:
            return False
        if response.digest == config.digest and response.order == config.order and newest.text != config.text:
            return False  # Catching up would overwrite local comment edits that no version contains.
        is_active = response.lineage.number == response.number  # Otherwise the peer awaits a restart.
        return is_active and protocol.may_catch_up(self._participant.lineage(), response.lineage)


def _overwritten_edits(base: Base, checks: Mapping[NodeId, ConfigResponse]) -> list[Phrase]:
    """Return a note for each node whose own file edit the change replaces."""
    return [
        message("apply-replaces-edit", number=check.lineage.number, node=node)
        for node, check in checks.items()
        if check.lineage.text_digest != base.text_digest and not base.lineage.includes_edit(check.lineage)
    ]


def _replacement_note(version: Version | None, now: float) -> Text:
    """Return a note that a recently applied `version` is being replaced, or "" if it is not recent.

    The operator who applies the new configuration may not know of that version.
    """
    age_s = now - version.time if version is not None else RECENT_VERSION_AGE_S
    if version is None or not version.applied or age_s >= RECENT_VERSION_AGE_S:
        return ""
    return message("apply-replaces", number=version.number, node=version.node, seconds=f"{max(age_s, 0):.1f}")
