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
from agent.core.messages import Question
from agent.core.phrases import Phrase, Words, say
from agent.core.protocol_version import KINDS
from agent.reconfig.arbiter_migration import ArbiterMigration
from agent.reconfig.drift import DriftDetector, InForce, Unlike, describe
from agent.reconfig.history import Expected, Version
from agent.reconfig.reload import CHECK_LIMIT_S, Reloader
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result, Status, join_lines

# RPC timeouts for validating a configuration, for activating it, and for a query.
CHECK_S, TAKE_S, TELL_S = CHECK_LIMIT_S + 4.0, 12.0, 3.0
BUSY_S = 60.0  # A reservation expires after this time if the coordinator never commits or releases it.
LOOK_EVERY_S = 5.0  # the interval between comparisons with the peers' configurations
# Peers with the same digest are queried too, at this interval, because the digest does not cover comments.
ASK_ALL_EVERY_S = 30.0
RECENT_S = 600.0  # Replacing a version younger than this is reported, as the operator may not know of it.
TAKE_AGAIN_S = 60.0  # A rejected catch-up is retried, because a missing script may have been installed since.
MOST_TEXT = 700_000  # in characters; a text of this length always fits into one RPC message

_log = logging.getLogger(__name__)


class _Asked(msgspec.Struct, frozen=True):
    """An RPC request for a step of the two-phase commit, or for a peer's version or configuration text."""

    do: Literal["preview", "reserve", "free", "apply", "version", "text"]
    by: str = ""  # the node that coordinates the change
    number: int = 0  # the new version number, or 0 if the change creates no version
    text: str = ""
    name: str = ""  # the name of the file that `text` came from, for error messages
    user: str = ""  # the user who requested the change


class _Told(msgspec.Struct, frozen=True):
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


CONFIGURATION = Method("configuration", json_of(_Asked), json_of(_Told), max(CHECK_S, TAKE_S, TELL_S))


class _Untaken(NamedTuple):
    """A peer's configuration that this node rejected during catch-up, with the time of the next attempt."""

    digest: str = ""
    why: str = ""
    again_at: float = 0.0


class ConfigCoordinator:
    """Coordinator and participant of cluster-wide configuration changes on one node.

    It also compares this node's configuration with those of its peers, to catch up on missed changes and to
    report configuration drift.
    """

    def __init__(self, context: ServiceContext, reloader: Reloader, unlike: Unlike) -> None:
        self._context, self._reloader = context, reloader
        self._book = reloader.book
        self.versions = self._book.versions
        # The node that coordinates the change in progress, and the time at which its reservation expires.
        self._busy: tuple[str, float] = "", 0.0
        self._untaken = _Untaken()
        self._differences = DriftDetector(context.config.cluster.nodes, context.me)
        self._unlike = unlike
        self._ask_all_s = 0.0
        self._succession = ArbiterMigration(
            context, reloader.judge, lambda text: self.apply(text, dry_run=False)
        )
        context.rpc.register(CONFIGURATION, self._tell)

    async def run(self) -> None:
        """Load the version history, then catch up with peers and check for drift until cancelled."""
        await self._book.open(self._context.config)
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            await self._compare(self._context.clock.monotonic())

    async def apply(
        self, text: str, *, dry_run: bool, instead_of: str = "", name: str = "", user: str = ""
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
        me, reachable = self._context.me, self._heard()
        if rejection := await self._book.check_loaded() or self._check_can_apply(text, reachable):
            return Result.rejected(rejection)
        if instead_of not in {"", self._context.config.text_digest}:
            return Result.rejected(self._came_between())
        self._busy = me, self._context.clock.monotonic() + BUSY_S
        try:
            requested, text = text, await self._succession.with_former(text, name)
            arbiter_note = "" if text == requested else say("both-arbiters-vote")
            request = _Asked("preview" if dry_run else "reserve", me, text=text, name=name)
            _, checks = await self._everywhere(
                reachable, request, self._reloader.preview(text, name), CHECK_S
            )
            accepted, warnings = all(response.accepted for response in checks.values()), checks[me].warnings
            if dry_run or not accepted:
                await self._everywhere(reachable, _Asked("free", me), _nothing(), TELL_S)
                if accepted:
                    return Result.done(join_lines(_lines(checks), arbiter_note), warnings)
                unchanged = "" if dry_run else say("apply-unchanged")
                return Result.rejected(join_lines(_lines(checks, refused_alone=True), unchanged))
            previous = self.versions.newest
            number = 0 if self._is_everywhere(text, checks) else self._next_number(checks)
            request = _Asked("apply", me, number, text, user=user)
            local_result, commits = await self._everywhere(reachable, request, self._take(request), TAKE_S)
        except ConfigEditError as error:
            return Result.rejected(str(error))
        finally:
            self._busy = "", 0.0
        unreachable = (node for node in self._staying() if node not in {me, *reachable})
        summary = join_lines(
            say("apply-version", number=number) if number else "",
            _lines(commits),
            arbiter_note,
            *map(self._later, unreachable),
            _replaced(previous, self._context.clock.time()) if number else "",
        )
        return Result(
            local_result.status
            if all(response.accepted for response in commits.values())
            else Status.REJECTED,
            summary,
            warnings,
        )

    async def of(self, node: NodeId) -> str | Rejection:
        """Return the text of a node's active configuration, or the reason why it is unavailable."""
        if node not in self._context.config.cluster.nodes:
            return Rejection(say("unknown-node", node=node))
        if node == self._context.me:
            return self._context.config.text
        try:
            return (await self._ask(node, _Asked("text"), TELL_S)).text
        except PeerUnavailableError as error:
            return Rejection(say("about", what=node, why=str(error)))

    def _heard(self) -> list[NodeId]:
        return [peer for peer in self._context.peers if not self._context.rpc.why_silent(peer)]

    def _check_can_apply(self, text: str, heard: list[NodeId]) -> Rejection | None:
        """Return the reason why this node cannot start a cluster-wide change now, or None if it can."""
        context = self._context
        if is_worker(context.me, context.config):
            voters = " or ".join(context.config.guests)
            return Rejection(say("apply-on-worker", node=context.me, voters=voters))
        if self._is_busy():
            return Rejection(say("apply-busy-retry", node=self._busy[0]))
        if len(text) > MOST_TEXT:
            return Rejection(say("apply-too-long", length=len(text), limit=MOST_TEXT))
        missing = [peer for peer in context.peers if peer not in heard]
        for peer in missing:
            if context.cluster.peer_status(peer) is PeerStanding.ALIVE:
                return Rejection(say("apply-peer-too-old", node=peer, why=context.rpc.why_silent(peer)))
        if context.cluster.has_majority(context.clock.boottime_ms()):
            return None
        return Rejection(say("apply-no-majority", missing=missing))

    def _staying(self) -> list[NodeId]:
        """Return the configured nodes, except those whose host a pending restart will remove or replace."""
        active, pending = self._context.config, self._reloader.renewal.next or self._context.config
        retired = Counter(pending.cluster.replaced) - Counter(active.cluster.replaced)
        return [node for node in active.cluster.nodes if node not in retired]

    def _later(self, away: NodeId) -> Phrase:
        """Return a message that explains how an unreachable node will receive the change."""
        if self._context.cluster.protocol_version(away) >= KINDS[Question]:
            return say("apply-later", node=away)
        return say("apply-later-by-hand", node=away, source=str(self._context.config.source))

    def _came_between(self) -> Phrase:
        """Return the rejection message for a change that is based on an outdated configuration text."""
        newest = self.versions.newest
        if newest is None:
            return say("apply-stale-base")
        if newest.text != self._context.config.text:
            return say("apply-stale-comments", number=newest.number)
        return say("apply-stale-version", number=newest.number, node=newest.node)

    def _is_everywhere(self, text: str, told: Mapping[str, _Told]) -> bool:
        """Return whether `text` was already applied cluster-wide and is active on all responding nodes."""
        config, newest = self._context.config, self.versions.newest
        peers = [response for name, response in told.items() if name != self._context.me]
        is_active_locally = newest is not None and newest.applied and config.text == text
        return is_active_locally and all(
            response.applied and response.digest == config.digest for response in peers
        )

    def _next_number(self, told: Mapping[str, _Told]) -> int:
        newest = self.versions.newest
        return 1 + max([newest.number if newest else 0, *(response.number for response in told.values())])

    def _is_busy(self) -> bool:
        return bool(self._busy[0]) and self._context.clock.monotonic() < self._busy[1]

    async def _everywhere(
        self, peers: list[NodeId], asked: _Asked, here: Awaitable[Result], within_s: float
    ) -> tuple[Result, Mapping[str, _Told]]:
        """Send `request` to `peers` while awaiting `local`, the same step on this node.

        Return the local result and the response of every node, starting with this node. A peer that does not
        respond counts as having rejected the request.
        """
        remote = self._context.rpc.call_all(peers, CONFIGURATION, asked, timeout_s=within_s)
        local_result, (replies, failures) = await asyncio.gather(here, remote)
        replies |= {peer: _Told(accepted=False, words=str(failure)) for peer, failure in failures.items()}
        local_response = _Told(
            accepted=local_result.accepted, words=local_result.text, warnings=local_result.warnings
        )
        return local_result, {self._context.me: local_response, **{peer: replies[peer] for peer in peers}}

    async def _ask(self, peer: NodeId, asked: _Asked, within_s: float) -> _Told:
        """Send a configuration request to one peer. Raise PeerUnavailableError if it does not respond."""
        return await self._context.rpc.call(peer, CONFIGURATION, asked, timeout_s=within_s)

    async def _tell(self, asked: _Asked) -> _Told:
        """Handle a peer's RPC request, and add this node's latest configuration version to the response."""
        result = await self._do(asked)
        newest = self.versions.newest
        return _Told(
            accepted=result.accepted,
            words=result.text,
            number=newest.number if newest else 0,
            time=newest.time if newest else 0.0,
            digest=self._context.config.digest,
            applied=newest is not None and newest.applied,
            earlier=[version.digest for version in self.versions.all()[:-1]],
            text=self._context.config.text if asked.do == "text" else "",
        )

    async def _do(self, asked: _Asked) -> Result:
        """Execute one step of a peer's two-phase commit, reserving or releasing this node as required."""
        if asked.do in {"version", "text"}:
            return await _nothing()
        if asked.do == "preview":
            return await self._reloader.preview(asked.text, asked.name)
        if rejection := await self._book.check_loaded():
            return Result.rejected(rejection)
        if self._is_busy() and self._busy[0] != asked.by:
            return Result.rejected(say("apply-busy", node=self._busy[0]))
        self._busy = asked.by, self._context.clock.monotonic() + BUSY_S
        try:
            if asked.do == "reserve":
                return await self._reloader.preview(asked.text, asked.name)
            return await (self._take(asked) if asked.do == "apply" else _nothing())
        finally:
            if asked.do != "reserve":
                self._busy = "", 0.0

    async def _take(self, asked: _Asked, *, late: bool = False) -> Result:
        """Write the requested configuration to the file, activate it and record it in the version history.

        A request with version number 0 creates no new version. `late` means that this node is catching up on
        a change that it missed.
        """
        number, text = asked.number, asked.text
        version = Version(
            number=number, digest="", text=text, time=self._context.clock.time(), node=asked.by, applied=True
        )
        how = say("applied-while-away" if late else "applied-to-all")
        how = say("applied-by", how=how, user=asked.user) if asked.user else how
        self._book.expected = Expected(version, how) if number else None
        result = await self._reloader.apply(text)
        if result.accepted:
            # The reload records no version if the same text was already active through a local edit.
            self._book.enter(self._context.config)
        else:
            self._book.expected = None
        return result

    async def _compare(self, at_s: float) -> None:
        """Compare configurations with reachable peers, catch up if needed, and update the drift alarms.

        Also complete an arbiter migration once all nodes have the same configuration.
        """
        local_digest, infos = self._context.config.digest, self._context.cluster.peer_info()
        matches = {peer: infos[peer].config_digest == local_digest for peer in self._heard() if peer in infos}
        query_all = at_s >= self._ask_all_s
        if query_all:
            self._ask_all_s = at_s + ASK_ALL_EVERY_S
        for peer, is_same in matches.items():
            if (query_all or not is_same) and not self._is_busy():
                await self._catch_up(peer)
        for peer in self._differences.lasting(matches, at_s):
            should_report = self._differences.is_mine_to_name(peer, matches)
            if should_report or not self._unlike.knows(peer, infos[peer].config_digest):
                await self._hear_apart(peer, is_to_name=should_report)
        for peer, is_same in matches.items():
            if is_same:
                self._unlike.forget(peer)
        self._unlike.tell()
        if self._reloader.renewal.next is None:
            await self._succession.go_on(matches, at_s)
        for peer in self._differences.over(matches):
            text = say("config-same", peer=peer, node=self._context.me)
            self._context.emit(Kind.CONFIG_APART, Severity.INFO, text)

    async def _hear_apart(self, peer: NodeId, *, is_to_name: bool) -> None:
        """Fetch the configuration of a drifted peer, and raise the alarm if `should_report` is set."""
        try:
            response = await self._ask(peer, _Asked("text"), TELL_S)
        except PeerUnavailableError:
            return
        await self._unlike.hear(peer, response.digest, response.text)
        newest = self.versions.newest
        if is_to_name and newest is not None and response.number and response.digest != newest.digest:
            local = InForce(self._context.me, newest.number, newest.text, newest.time)
            remote = InForce(peer, response.number, response.text, response.time)
            text = describe(local, remote, self._unlike.of(peer))
            self._context.emit(Kind.CONFIG_APART, Severity.ALARM, text)
            self._differences.named(peer)

    async def _catch_up(self, peer: NodeId) -> None:
        """Adopt the peer's configuration if it was applied cluster-wide and this node's is older."""
        try:
            response = await self._ask(peer, _Asked("version"), TELL_S)
            newest, local_digest = self.versions.newest, self._context.config.digest
            is_outdated = (
                newest is not None and newest.number < response.number and local_digest in response.earlier
            )
            recently_rejected = (
                self._untaken.digest == response.digest
                and self._context.clock.monotonic() < self._untaken.again_at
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
            text = (await self._ask(peer, _Asked("text"), TELL_S)).text
        except PeerUnavailableError:
            return
        result = await self._reloader.preview(text)
        if result.accepted:
            result = await self._take(_Asked("apply", peer, response.number, text), late=True)
        if result.accepted:
            return
        previous, retry_at = self._untaken, self._context.clock.monotonic() + TAKE_AGAIN_S
        self._untaken = _Untaken(response.digest, result.text, retry_at)
        if previous[:2] != self._untaken[:2]:
            warning = say("config-not-taken", number=response.number, peer=peer, why=result.message)
            self._context.emit(Kind.CONFIG_REFUSED, Severity.WARNING, warning)


def _replaced(version: Version | None, now: float) -> Words:
    """Return a note that a recently applied `version` is being replaced, or "" if it is not recent.

    The operator who applies the new configuration may not know of that version.
    """
    age_s = now - version.time if version is not None else RECENT_S
    if version is None or not version.applied or age_s >= RECENT_S:
        return ""
    return say("apply-replaces", number=version.number, node=version.node, seconds=f"{max(age_s, 0):.1f}")


async def _nothing() -> Result:
    return Result.done()


def _lines(told: Mapping[str, _Told], *, refused_alone: bool = False) -> str:
    """Format the nodes' responses as "nodes: message" lines, grouping nodes that sent the same message."""
    nodes_by_message = defaultdict[str, list[str]](list)
    for name, response in told.items():
        if not (refused_alone and response.accepted):
            nodes_by_message[response.words].append(name)
    return "\n".join(
        f"{', '.join(names)}: {line}"
        for node_message, names in nodes_by_message.items()
        for line in node_message.splitlines() or [""]
    )
