"""A configuration that only an agent's next life can take up, on all nodes while everything runs.

Each agent ends in its turn, and systemd starts it again; applications go on. Keeps:
- one agent after the other, whoever owns something last; the next waits until the one before is back;
- an owner keeps its majority meanwhile, or its agent ends too (`company`);
- what is refused for the sake of a running service is refused beside a restart, too; a service that is
  started after that keeps the restart waiting;
- who votes changes by the core's word alone, which is asked once more when the agent has ended: from then on
  it promises nothing. An agent that is killed until then starts with the one before, and waits once more.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

import msgspec

from agent.config.model import Config
from agent.config.resolve.membership import why_not_one_by_one
from agent.core.effects import Kind, Severity
from agent.core.enums import PeerStanding
from agent.core.ids import FOREVER, HierarchyId, Instant, NodeId, later
from agent.core.node import Node
from agent.core.phrases import say
from agent.core.policy import preconditions
from agent.reconfig.active import keep
from agent.reconfig.arbiter_migration import check_new_arbiters
from agent.reconfig.history import ConfigHistory, await_restart, awaited, forget_restart
from agent.reconfig.impact import in_service
from agent.reconfig.joint_restart import JointRestart
from agent.reconfig.startup import harm_of_a_restart
from agent.reconfig.validation import NeedsRestart
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result, join_lines, rejection_of

LOOK_S = 0.2
TELL_AFTER_S = 60.0  # that it waits, and for what
REST_GRANTS = 2  # times dead_after, for a peer that is back to have its arbiter and its peers

_log = logging.getLogger(__name__)


class RollingRestart:
    """Of one agent."""

    def __init__(
        self, context: ServiceContext, node: Node, company: JointRestart, book: ConfigHistory
    ) -> None:
        self._context, self._node, self._company, self._book = context, node, company, book
        self.next: Config | None = None  # what this agent's next life begins with
        self._others = tuple[NodeId, ...]()
        self._begun = asyncio.Event()

    @property
    def comes_back(self) -> bool:
        """Is this agent's end a restart for a change, here or on a peer?"""
        return self.next is not None or self._company.follows is not None

    def _check_rolling(self, needs: NeedsRestart) -> Rejection | None:
        """Check that a rolling restart can activate the configuration while services run."""
        if needs.harm:
            return rejection_of(*needs.harm)
        if needs.touched:
            return Rejection(say("restart-changes-resources", tags=list(needs.touched)))
        return self._check_voters(needs.config, FOREVER)  # what only takes time is waited for

    async def foresee(self, needs: NeedsRestart) -> Result:
        """What comes of applying it to all nodes."""
        now = self._context.config
        if (rejection := self._check_rolling(needs)) is None:
            unusable = await check_new_arbiters(now, needs.config)  # which no manual procedure would fix
            return Result.rejected(unusable) if unusable else Result.done(say("restart-for-config"))
        if self.next is not None:
            harm = self._check_harm(self.next)
            then = harm.message if harm else say("retry-after-restart")
            return Result.rejected(say("restart-pending", digest=self.next.digest, then=then))
        if needs.harm:  # which says the way out, and isn't done by hand either
            return Result.rejected(rejection)
        by_hand = say("restart-by-hand", steps=needs.message, source=str(now.source))
        if needs.config.cluster.voters_mark != now.cluster.voters_mark:  # whatever else it changes
            by_hand = say("restart-all-by-hand", source=str(now.source))
        return Result.rejected(join_lines(rejection.message, by_hand))

    def _check_voters(self, config: Config, at: Instant) -> Rejection | None:
        voters = self._node.parts.authority.why_no_change(config.cluster, at)
        return rejection_of(*why_not_one_by_one(self._context.config, config), voters)

    def begin(self, config: Config) -> None:
        """End when it is this agent's turn."""
        node = self._node
        staying = [name for name in node.state.peers if name in config.cluster.nodes]
        self._others = tuple(name for name in staying if node.parts.standing_of(name) is PeerStanding.ALIVE)
        self.next = config
        self._begun.set()

    def note(self) -> None:
        """So that an agent that is killed before its turn waits for it in its next life, too. Blocks."""
        if self._book.expected is not None:
            await_restart(self._context.state_dir, self._book.expected)

    def resumes(self, text: str) -> bool:
        """Was an earlier life to end for this text, and killed before its turn? Blocks."""
        expected = awaited(self._context.state_dir, text)
        if expected is None or text == self._context.config.text:
            return False
        self._book.expected = expected
        return True

    async def run(self) -> None:
        """Until cancelled."""
        quiet_since = self._context.clock.monotonic()
        told: Rejection | None = None
        while True:
            if self.next is None:
                await self._begun.wait()
                quiet_since, told = self._context.clock.monotonic(), None
            self._begun.clear()
            await asyncio.sleep(LOOK_S)
            if (config := self.next) is None or self._company.follows is not None:
                continue
            if not (why := self._check_turn(config) or await self._company.stop()):
                self._context.emit(Kind.CONFIG_LOADED, Severity.INFO, say("restarts", digest=config.digest))
                return
            if why != told and self._context.clock.monotonic() - quiet_since > TELL_AFTER_S:
                quiet_since, told = self._context.clock.monotonic(), why
                text = say("restart-waits", digest=config.digest, why=why.message)
                self._context.emit(Kind.CONFIG_REFUSED, Severity.WARNING, text)

    def finish(self) -> None:
        """Once the agent has ended: have its next life begin with it, if the disk takes it."""
        if (config := self.next) is None:
            return
        node = self._node
        voters = node.parts.authority.why_no_change(config.cluster, node.state.stepped_at)
        if why := rejection_of(voters) or self._check_harm(config):
            if self._company.follows is None:  # else its own turn is still to come
                _log.warning("the previous configuration stays in force: %s", why)
            if self._company.has_failed:  # each try puts an owner at risk: an operator begins the next one
                with suppress(OSError):
                    forget_restart(self._context.state_dir)
            return
        now = self._context.clock.time()
        try:
            keep(self._context.state_dir, config, now)
            if self._book.versions.loaded and (expected := self._book.expected) is not None:
                version = msgspec.structs.replace(expected.version, digest=config.digest, time=now)
                self._book.versions.add(version)
                self._book.versions.save()
                forget_restart(self._context.state_dir)
        except OSError as error:
            _log.warning(
                "configuration %s can't be saved (%s: %s): if it isn't in force afterwards, apply it again",
                config.digest,
                self._context.state_dir,
                error.strerror,
            )

    def _check_turn(self, config: Config) -> Rejection | None:
        """Check that it is this agent's turn to restart."""
        context, node = self._context, self._node
        known, now = context.cluster.peer_info(), context.clock.boottime_ms()
        rest_ms = REST_GRANTS * context.config.cluster.heartbeat.dead_after_ms
        for name in self._others:
            peer = node.state.peers[name]
            if peer.standing is not PeerStanding.ALIVE or now < later(peer.since, rest_ms):
                return Rejection(say("not-back-yet", node=name))
            if (
                self._rank(node, name) < self._rank(node, context.me)
                and known[name].config_digest != config.digest
            ):
                return Rejection(say("restarts-first", node=name))
        return self._check_voters(config, node.state.stepped_at) or self._check_harm(config)

    def _check_harm(self, config: Config) -> Rejection | None:
        """Check that the restart harms nothing that runs here or on a node that stays.

        A node that this agent has never heard counts if it left the hierarchy running, unless it is off.
        """
        node = self._node
        me, now, heard = self._context.me, self._context.config, self._context.cluster.peer_info()
        alike = {
            name
            for name, each in heard.items()
            if each.config_digest in {now.digest, now.text_digest}
            and (name in self._others or node.parts.standing_of(name) is PeerStanding.ALIVE)
        }
        running = {
            name: each
            for name, each in in_service(node).items()
            if each.node in {me, *alike} or (each.node not in heard and _was_left_running(node, name))
        }
        harm = list(harm_of_a_restart(now, config, running, {me}))
        return rejection_of(*harm, say("restart-way-out")) if harm else None

    @staticmethod
    def _rank(node: Node, name: NodeId) -> tuple[bool, int]:
        owners = {each.owner for each in node.state.ownership.registers.values()}
        return name in owners, node.state.cluster.nodes.index(name)


def _was_left_running(node: Node, name: HierarchyId) -> bool:
    """By an owner of which no operator has said that it is off."""
    register = node.parts.authority.register(name)
    is_off = register.owner in node.state.quorum.confirmed_off
    return register.unattended and not is_off and preconditions.may_still_run(node.parts, name) is not None
