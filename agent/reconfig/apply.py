"""One configuration for all nodes: each checks it by its own host, and then each puts it in force.

Keeps:
- nothing changes anywhere unless every node that is heard has found it right, and this node has a majority:
  the sides of a cut network go the same way, unless each of two nodes owns something by the arbiter's vote;
- each node lets one change in at a time;
- a node that was away takes what was applied meanwhile, if it had an earlier configuration. If it had another
  one, or its file says another, neither is overwritten: people are told what differs.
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

CHECK_S, TAKE_S, TELL_S = CHECK_LIMIT_S + 4.0, 12.0, 3.0  # for a peer's answer
BUSY_S = 60.0  # a node whose change never comes lets the next one in after this
LOOK_EVERY_S = 5.0
ASK_ALL_EVERY_S = 30.0  # also nodes that go by the same: comments may differ, of which no heartbeat tells
RECENT_S = 600.0  # a colleague's change of that age may be unknown
TAKE_AGAIN_S = 60.0  # what this node refused: a script that it lacked may be there since
MOST_TEXT = 700_000  # characters; what a letter holds in any case

_log = logging.getLogger(__name__)


class _Asked(msgspec.Struct, frozen=True):
    do: Literal["preview", "reserve", "free", "apply", "version", "text"]
    by: str = ""
    number: int = 0
    text: str = ""
    name: str = ""  # of the file that it is from, for complaints
    user: str = ""  # who wants it


class _Told(msgspec.Struct, frozen=True):
    accepted: bool = True
    words: str = ""
    number: int = 0  # of its newest
    time: float = 0.0  # when that came into force
    digest: str = ""
    applied: bool = False
    earlier: list[str] = []  # digests of those before
    text: str = ""
    warnings: tuple[str, ...] = ()


CONFIGURATION = Method("configuration", json_of(_Asked), json_of(_Told), max(CHECK_S, TAKE_S, TELL_S))


class _Untaken(NamedTuple):
    """What a peer has and this node refused."""

    digest: str = ""
    why: str = ""
    again_at: float = 0.0


class ConfigCoordinator:
    """Of one agent."""

    def __init__(self, context: ServiceContext, reloader: Reloader, unlike: Unlike) -> None:
        self._context, self._reloader = context, reloader
        self._book = reloader.book
        self.versions = self._book.versions
        self._busy: tuple[str, float] = "", 0.0  # whose change is under way here, and until when at most
        self._untaken = _Untaken()
        self._differences = DriftDetector(context.config.cluster.nodes, context.me)
        self._unlike = unlike
        self._ask_all_s = 0.0
        self._succession = ArbiterMigration(
            context, reloader.judge, lambda text: self.apply(text, dry_run=False)
        )
        context.rpc.register(CONFIGURATION, self._tell)

    async def run(self) -> None:
        """Until cancelled: keep what is in force, and take what was applied while this node was away."""
        await self._book.open(self._context.config)
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            await self._compare(self._context.clock.monotonic())

    async def apply(
        self, text: str, *, dry_run: bool, instead_of: str = "", name: str = "", user: str = ""
    ) -> Result:
        """Put it in force on every node that is heard, or say why it is on none.

        The status is REJECTED if any node rejects the change. Otherwise it describes this node only: it is
        DONE even while a peer is still pending, which only the message shows.

        `instead_of`: the digest of the text that it was made from, so that nobody's change is undone unseen.
        `name`: of the file that it is from; `user`: who wants it.
        """
        me, heard = self._context.me, self._heard()
        if rejection := await self._book.check_loaded() or self._check_can_apply(text, heard):
            return Result.rejected(rejection)
        if instead_of not in {"", self._context.config.text_digest}:
            return Result.rejected(self._came_between())
        self._busy = me, self._context.clock.monotonic() + BUSY_S
        try:
            wanted, text = text, await self._succession.with_former(text, name)
            both = "" if text == wanted else say("both-arbiters-vote")
            asked = _Asked("preview" if dry_run else "reserve", me, text=text, name=name)
            _, checks = await self._everywhere(heard, asked, self._reloader.preview(text, name), CHECK_S)
            accepted, warnings = all(each.accepted for each in checks.values()), checks[me].warnings
            if dry_run or not accepted:
                await self._everywhere(heard, _Asked("free", me), _nothing(), TELL_S)
                if accepted:
                    return Result.done(join_lines(_lines(checks), both), warnings)
                unchanged = "" if dry_run else say("apply-unchanged")
                return Result.rejected(join_lines(_lines(checks, refused_alone=True), unchanged))
            before = self.versions.newest
            number = 0 if self._is_everywhere(text, checks) else self._next_number(checks)
            asked = _Asked("apply", me, number, text, user=user)
            own, taken = await self._everywhere(heard, asked, self._take(asked), TAKE_S)
        except ConfigEditError as error:
            return Result.rejected(str(error))
        finally:
            self._busy = "", 0.0
        away = (each for each in self._staying() if each not in {me, *heard})
        message = join_lines(
            say("apply-version", number=number) if number else "",
            _lines(taken),
            both,
            *map(self._later, away),
            _replaced(before, self._context.clock.time()) if number else "",
        )
        return Result(
            own.status if all(each.accepted for each in taken.values()) else Status.REJECTED,
            message,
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
        except PeerUnavailableError as silent:
            return Rejection(say("about", what=node, why=str(silent)))

    def _heard(self) -> list[NodeId]:
        return [each for each in self._context.peers if not self._context.rpc.why_silent(each)]

    def _check_can_apply(self, text: str, heard: list[NodeId]) -> Rejection | None:
        """Check that this node may start a cluster-wide change now."""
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
        """The nodes, but for those whose machine is about to be removed or replaced."""
        now, then = self._context.config, self._reloader.renewal.next or self._context.config
        gone = Counter(then.cluster.replaced) - Counter(now.cluster.replaced)
        return [each for each in now.cluster.nodes if each not in gone]

    def _later(self, away: NodeId) -> Phrase:
        """What becomes of a node that isn't there."""
        if self._context.cluster.protocol_version(away) >= KINDS[Question]:
            return say("apply-later", node=away)
        return say("apply-later-by-hand", node=away, source=str(self._context.config.source))

    def _came_between(self) -> Phrase:
        newest = self.versions.newest
        if newest is None:
            return say("apply-stale-base")
        if newest.text != self._context.config.text:
            return say("apply-stale-comments", number=newest.number)
        return say("apply-stale-version", number=newest.number, node=newest.node)

    def _is_everywhere(self, text: str, told: Mapping[str, _Told]) -> bool:
        """Whether it was applied to all these nodes before, and is in force on them."""
        config, newest = self._context.config, self.versions.newest
        peers = [each for name, each in told.items() if name != self._context.me]
        here = newest is not None and newest.applied and config.text == text
        return here and all(each.applied and each.digest == config.digest for each in peers)

    def _next_number(self, told: Mapping[str, _Told]) -> int:
        newest = self.versions.newest
        return 1 + max([newest.number if newest else 0, *(each.number for each in told.values())])

    def _is_busy(self) -> bool:
        return bool(self._busy[0]) and self._context.clock.monotonic() < self._busy[1]

    async def _everywhere(
        self, peers: list[NodeId], asked: _Asked, here: Awaitable[Result], within_s: float
    ) -> tuple[Result, Mapping[str, _Told]]:
        """Return the result on this node, and the reply of every node with this node's first."""
        there = self._context.rpc.call_all(peers, CONFIGURATION, asked, timeout_s=within_s)
        own, (replies, failures) = await asyncio.gather(here, there)
        replies |= {peer: _Told(accepted=False, words=str(failure)) for peer, failure in failures.items()}
        mine = _Told(accepted=own.accepted, words=own.text, warnings=own.warnings)
        return own, {self._context.me: mine, **{peer: replies[peer] for peer in peers}}

    async def _ask(self, peer: NodeId, asked: _Asked, within_s: float) -> _Told:
        """Raises PeerUnavailableError."""
        return await self._context.rpc.call(peer, CONFIGURATION, asked, timeout_s=within_s)

    async def _tell(self, asked: _Asked) -> _Told:
        """A peer asks."""
        result = await self._do(asked)
        newest = self.versions.newest
        return _Told(
            accepted=result.accepted,
            words=result.text,
            number=newest.number if newest else 0,
            time=newest.time if newest else 0.0,
            digest=self._context.config.digest,
            applied=newest is not None and newest.applied,
            earlier=[each.digest for each in self.versions.all()[:-1]],
            text=self._context.config.text if asked.do == "text" else "",
        )

    async def _do(self, asked: _Asked) -> Result:
        """What a peer asks of this node."""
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
        """Put it in force; without a number it is no new version, and only has to stand in the file."""
        number, text = asked.number, asked.text
        version = Version(
            number=number, digest="", text=text, time=self._context.clock.time(), node=asked.by, applied=True
        )
        how = say("applied-while-away" if late else "applied-to-all")
        how = say("applied-by", how=how, user=asked.user) if asked.user else how
        self._book.expected = Expected(version, how) if number else None
        result = await self._reloader.apply(text)
        if result.accepted:
            self._book.enter(self._context.config)  # by this node's own file it may have been in force before
        else:
            self._book.expected = None
        return result

    async def _compare(self, at_s: float) -> None:
        """With every peer that is heard; nodes that stay apart are named."""
        mine, infos = self._context.config.digest, self._context.cluster.peer_info()
        same = {peer: infos[peer].config_digest == mine for peer in self._heard() if peer in infos}
        asks_all = at_s >= self._ask_all_s
        if asks_all:
            self._ask_all_s = at_s + ASK_ALL_EVERY_S
        for peer, is_same in same.items():
            if (asks_all or not is_same) and not self._is_busy():
                await self._catch_up(peer)
        for peer in self._differences.lasting(same, at_s):
            is_to_name = self._differences.is_mine_to_name(peer, same)
            if is_to_name or not self._unlike.knows(peer, infos[peer].config_digest):
                await self._hear_apart(peer, is_to_name=is_to_name)
        for peer, is_same in same.items():
            if is_same:
                self._unlike.forget(peer)
        self._unlike.tell()
        if self._reloader.renewal.next is None:
            await self._succession.go_on(same, at_s)
        for peer in self._differences.over(same):
            text = say("config-same", peer=peer, node=self._context.me)
            self._context.emit(Kind.CONFIG_APART, Severity.INFO, text)

    async def _hear_apart(self, peer: NodeId, *, is_to_name: bool) -> None:
        """What a node that is apart goes by; people are told if nobody has."""
        try:
            told = await self._ask(peer, _Asked("text"), TELL_S)
        except PeerUnavailableError:
            return
        await self._unlike.hear(peer, told.digest, told.text)
        newest = self.versions.newest
        if is_to_name and newest is not None and told.number and told.digest != newest.digest:
            here = InForce(self._context.me, newest.number, newest.text, newest.time)
            there = InForce(peer, told.number, told.text, told.time)
            text = describe(here, there, self._unlike.of(peer))
            self._context.emit(Kind.CONFIG_APART, Severity.ALARM, text)
            self._differences.named(peer)

    async def _catch_up(self, peer: NodeId) -> None:
        """Take the peer's configuration if it was applied to all, and this node's is an earlier one."""
        try:
            told = await self._ask(peer, _Asked("version"), TELL_S)
            newest, mine = self.versions.newest, self._context.config.digest
            behind = newest is not None and newest.number < told.number and mine in told.earlier
            tried = (
                self._untaken.digest == told.digest
                and self._context.clock.monotonic() < self._untaken.again_at
            )
            if not told.applied or not behind or tried or await self._reloader.is_edited():
                return
            if told.digest == mine and newest is not None and newest.text != self._context.config.text:
                return  # comments were written here, and are in no version yet
            text = (await self._ask(peer, _Asked("text"), TELL_S)).text
        except PeerUnavailableError:
            return
        result = await self._reloader.preview(text)
        if result.accepted:
            result = await self._take(_Asked("apply", peer, told.number, text), late=True)
        if result.accepted:
            return
        known, again_at = self._untaken, self._context.clock.monotonic() + TAKE_AGAIN_S
        self._untaken = _Untaken(told.digest, result.text, again_at)
        if known[:2] != self._untaken[:2]:
            says = say("config-not-taken", number=told.number, peer=peer, why=result.message)
            self._context.emit(Kind.CONFIG_REFUSED, Severity.WARNING, says)


def _replaced(version: Version | None, now: float) -> Words:
    """Said of one that was just made: whoever applies another may not have seen it."""
    age_s = now - version.time if version is not None else RECENT_S
    if version is None or not version.applied or age_s >= RECENT_S:
        return ""
    return say("apply-replaces", number=version.number, node=version.node, seconds=f"{max(age_s, 0):.1f}")


async def _nothing() -> Result:
    return Result.done()


def _lines(told: Mapping[str, _Told], *, refused_alone: bool = False) -> str:
    """What each node said, or those that refuse; what several say alike stands there once."""
    speakers = defaultdict[str, list[str]](list)
    for name, each in told.items():
        if not (refused_alone and each.accepted):
            speakers[each.words].append(name)
    return "\n".join(
        f"{', '.join(names)}: {line}"
        for words, names in speakers.items()
        for line in words.splitlines() or [""]
    )
