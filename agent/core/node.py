"""One node of the cluster, as a function of what happens to it.

`Node.step(event)` takes what happened and answers with what to do, in the order of
`effects.in_order`. Everything that a node decides goes through here; the same events give the same
effects, in the simulator, in a replay and at three in the morning.

Most events are ticks, and heartbeats that renew what is known. After a step that changed nothing the node
knows until when nothing can come of those (`deadlines`), and cuts a step short until then. That is an economy
and no knowledge: a node that goes on from the state alone decides the same.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from agent.core.admin.routing import expire
from agent.core.context import NodeContext
from agent.core.dispatch import take_in
from agent.core.effects import (
    AskArbiter,
    Durable,
    Effect,
    Kind,
    Publish,
    SayGoodbye,
    Send,
    Severity,
    in_order,
    notify,
)
from agent.core.enums import Fault, Outcome, PeerStanding
from agent.core.events import ActionFinished, Event, HeartbeatHeard, Tick
from agent.core.ids import HierarchyId, Instant, NodeId, later
from agent.core.initial_state import new_state
from agent.core.messages import Report
from agent.core.model import Cluster
from agent.core.phrases import say
from agent.core.policy import (
    in_sync_set,
    maintenance,
    manual_fence,
    preconditions,
    reachability,
    stop_failure,
)
from agent.core.policy.reconcile import end, forget_failures, reconcile
from agent.core.policy.shutdown import may_leave, notice_grants
from agent.core.protocol_version import NEWEST, said_in, said_to
from agent.core.reporting import report
from agent.core.state import NodeState

PAUSE_INTERVALS = 3  # this many heartbeat intervals without a step: the node itself was away


class Node:
    """Decides for one node; see the module."""

    def __init__(self, state: NodeState) -> None:
        """Go on from a state, e.g. one that a journal begins with."""
        self.state = state  # all that it knows; for reports and journals, not for changing
        self._parts = NodeContext(state)
        self._known: Report | None = None  # the last one that had nothing new for the peers …
        self._known_in = NEWEST  # … in this vocabulary

    @classmethod
    def starting(
        cls,
        me: NodeId,
        cluster: Cluster,
        durable: Durable,
        at: Instant,
        *,
        same_boot: bool,
        speaks: int = NEWEST,
        machine: str = "",
    ) -> Node:
        """A node whose agent has just started; `same_boot`: the machine did not restart since `durable`.

        `machine` is its id; "" where nobody can tell, and then state that isn't its own isn't noticed.
        """
        assert me in cluster.nodes, me
        state = new_state(me, cluster, durable, at, same_boot=same_boot, speaks=speaks, machine=machine)
        return cls(state)

    @property
    def parts(self) -> NodeContext:
        """Its parts; for reports."""
        return self._parts

    def step(self, event: Event) -> list[Effect]:
        """What to do about an event; the order of the list is part of the contract."""
        effects, deadlines = self._notice_pause(event.at), self._parts.deadlines
        only_renews = not effects and self._only_renews(event)
        effects += take_in(self._parts, event)
        if (
            only_renews
            and not effects
            and deadlines.is_quiet(event.at, heard=isinstance(event, HeartbeatHeard))
        ):
            return []
        if isinstance(event, ActionFinished) and event.more:  # else hundreds of ends make as many reports
            deadlines.unsettle()
            return in_order(self._say(effects))
        deadlines.begin()
        decided = self._pass_time(event.at)
        decided += self._reconcile(event.at)
        effects += decided
        effects += self._publish(event.at)
        if self.state.stopping and not self.state.said_goodbye and may_leave(self._parts):
            self.state.said_goodbye = True
            effects.append(SayGoodbye())
        if decided or self.state.stopping:
            deadlines.unsettle()
        return in_order(self._say(effects)) if effects else effects

    def next_deadline(self) -> Instant:
        """Step with a `Tick` no later than this, even if nothing happens.

        Where heartbeats come regularly none is due between two of them.
        """
        stepped_at, interval_ms = self.state.stepped_at, self.state.cluster.heartbeat.interval_ms
        due = min(self._parts.deadlines.next_at, later(stepped_at, interval_ms * 3 // 2))
        return max(due, later(stepped_at, 1))

    def _only_renews(self, event: Event) -> bool:
        """Does it say no more than that time has passed, or that what is known to be well still is?"""
        match event:
            case Tick():
                return True
            case HeartbeatHeard():
                return self.state.peers[event.peer].incarnation == event.incarnation
            case ActionFinished(action=action, outcome=Outcome.OK, fault=Fault.HERE):
                return any(machine.expects_good(action) for machine in self._parts.machines.values())
            case _:
                return False

    def _pass_time(self, at: Instant) -> list[Effect]:
        """What time alone brings about; after every event, for where much happens ticks are rare."""
        parts = self._parts
        return [
            *parts.liveness.tick(at),
            *parts.authority.pass_time(at),
            *expire(parts, at),
            *preconditions.pass_time(parts, at),
            *stop_failure.tell_after_reboot(parts, at),
            *maintenance.pass_time(parts, at),
            *in_sync_set.pass_time(parts, at),
            *self._expire_failures(at),
        ]

    def _reconcile(self, at: Instant) -> list[Effect]:
        """Decide about each hierarchy; an agent that is stopping only ends what it has no authority for."""
        notice_grants(self._parts)
        effects = list[Effect]()
        for name in self._parts.machines:
            if self.state.stopping:
                effects += end(self._parts, name, at)
            else:
                self._settle(name, at)
                manual_fence.expire(self._parts, name)
                effects += reconcile(self._parts, name, at)
        return effects

    def _settle(self, name: HierarchyId, at: Instant) -> None:
        """Have all who could know of it spoken? Others may run it, or come first for it, until then."""
        parts = self._parts
        if (grace_until := parts.grace_until(name)) is not None:
            waited = parts.deadlines.passed(grace_until, at)
            if waited or all(self._has_spoken(node, name) for node in self.state.peers):
                parts.machines[name].life.settled_at = at

    def _has_spoken(self, node: NodeId, name: HierarchyId) -> bool:
        standing, report = self._parts.standing_of(node), self._parts.reported(node, name)
        if standing in (PeerStanding.LEFT, PeerStanding.LOST):
            return True
        return standing is PeerStanding.ALIVE and report is not None and report.probed

    def _notice_pause(self, at: Instant) -> list[Effect]:
        """Time that this node slept through is held against nobody else."""
        assert at >= self.state.stepped_at, (at, self.state.stepped_at)
        interval_ms = self.state.cluster.heartbeat.interval_ms
        gap_ms, self.state.stepped_at = at - self.state.stepped_at, at
        if gap_ms <= PAUSE_INTERVALS * interval_ms:
            return []
        self._parts.liveness.forgive(gap_ms - interval_ms)
        reachability.slept(self._parts)
        return [notify(at, Kind.PAUSED, Severity.WARNING, say("paused", ms=gap_ms))]

    def _expire_failures(self, at: Instant) -> list[Effect]:
        deadlines = self._parts.deadlines
        over = [each.hierarchy for each in self.state.failures if deadlines.passed(each.until, at)]
        return [
            effect
            for name in over
            if name in self._parts.machines
            for effect in forget_failures(self._parts, name, at, say("failure-timed-out"))
        ]

    def _publish(self, at: Instant) -> list[Effect]:
        """Say what changed, once it has; or what its peers understand of it has."""
        vocabulary, whole = self._parts.vocabulary, report(self._parts, at)
        if vocabulary == self._known_in and whole == self._known:
            return []
        said = said_in(vocabulary, whole)
        if said == self.state.published:
            self._known, self._known_in = whole, vocabulary
            return []
        self.state.published = replace(said, revision=said.revision + 1)
        return [Publish(self.state.published)]

    def _say(self, effects: list[Effect]) -> Iterator[Effect]:
        """Each message in its receiver's words; one that it has no words for isn't sent."""
        for effect in effects:
            if isinstance(effect, AskArbiter):
                yield maintenance.told_to_arbiter(self.state, effect)
            elif not isinstance(effect, Send):
                yield effect
            elif message := said_to(self.state.peers[effect.to].vocabulary, effect.message):
                yield effect if message is effect.message else Send(effect.to, message)
