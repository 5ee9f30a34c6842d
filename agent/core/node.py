"""The entry point of the core: one cluster node as a deterministic state machine.

`Node.step(event)` applies an event and returns the effects to execute, ordered by `effects.sort_effects`.
Every decision of a node is made in this call. The same events produce the same effects in production, in the
simulator and in a journal replay.

Most events are ticks, or heartbeats that only confirm the known state. After a step that changed nothing,
`deadlines` says until when such events cannot change a decision, and the node skips the full step until then.
This is only an optimization: a node that is rebuilt from `NodeState` alone makes the same decisions.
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

# A gap between steps of more than this many heartbeat intervals means that this node was paused.
PAUSE_INTERVALS = 3


class Node:
    """The state machine that makes all decisions for one node: it takes events and returns effects."""

    def __init__(self, state: NodeState) -> None:
        """Resume from an existing state, such as the one at the start of a journal."""
        self.state = state  # exposed for reports and journals; callers must not modify it
        self._parts = NodeContext(state)
        self._known: Report | None = None  # the last report that contained no change for the peers
        self._known_in = NEWEST  # the protocol version in which that report was compared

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
        """Create the node for an agent that has just started.

        `same_boot` is true if the host has not rebooted since `durable` was written. `machine` is the host's
        machine id, or "" if it is unavailable. Without an id, state that was copied from another host is not
        detected.
        """
        assert me in cluster.nodes, me
        state = new_state(me, cluster, durable, at, same_boot=same_boot, speaks=speaks, machine=machine)
        return cls(state)

    @property
    def parts(self) -> NodeContext:
        """Return the node's state and components, for building reports."""
        return self._parts

    def step(self, event: Event) -> list[Effect]:
        """Apply an event and return the resulting effects, which must be executed in the order returned."""
        effects, deadlines = self._notice_pause(event.at), self._parts.deadlines
        is_routine = not effects and self._only_renews(event)
        effects += take_in(self._parts, event)
        if (
            is_routine
            and not effects
            and deadlines.is_quiet(event.at, heard=isinstance(event, HeartbeatHeard))
        ):
            return []
        # Defer the decisions to the end of the batch, or hundreds of results would each publish a report.
        if isinstance(event, ActionFinished) and event.more:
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
        """Return the instant by which the caller must deliver a `Tick` if no other event occurs.

        While heartbeats arrive regularly, no periodic tick is due between two of them.
        """
        stepped_at, interval_ms = self.state.stepped_at, self.state.cluster.heartbeat.interval_ms
        due = min(self._parts.deadlines.next_at, later(stepped_at, interval_ms * 3 // 2))
        return max(due, later(stepped_at, 1))

    def _only_renews(self, event: Event) -> bool:
        """Return whether the event is a tick, a heartbeat of a known peer run, or a passed routine check."""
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
        """Process expired timers in every full step, because a busy node rarely receives a tick."""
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
        """Decide the next steps for each hierarchy.

        An agent that is exiting only stops hierarchies for which it has lost authority, and releases those
        that are stopped.
        """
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
        """End a hierarchy's startup grace period once it expires or every peer has reported or is gone.

        Until then, another node may be running the hierarchy or have priority for it.
        """
        parts = self._parts
        if (grace_until := parts.grace_until(name)) is not None:
            waited = parts.deadlines.passed(grace_until, at)
            if waited or all(self._has_spoken(node, name) for node in self.state.peers):
                parts.machines[name].life.settled_at = at

    def _has_spoken(self, node: NodeId, name: HierarchyId) -> bool:
        """Return whether the peer has reported its probe of the hierarchy, or is lost or has left."""
        status, peer_report = self._parts.standing_of(node), self._parts.reported(node, name)
        if status in (PeerStanding.LEFT, PeerStanding.LOST):
            return True
        return status is PeerStanding.ALIVE and peer_report is not None and peer_report.probed

    def _notice_pause(self, at: Instant) -> list[Effect]:
        """Detect that this node was paused, and exclude the pause from the peers' heartbeat timeouts."""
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
        expired = [
            failure.hierarchy for failure in self.state.failures if deadlines.passed(failure.until, at)
        ]
        return [
            effect
            for name in expired
            if name in self._parts.machines
            for effect in forget_failures(self._parts, name, at, say("failure-timed-out"))
        ]

    def _publish(self, at: Instant) -> list[Effect]:
        """Publish a new report revision if the report, converted to the cluster's version, has changed."""
        version, full_report = self._parts.vocabulary, report(self._parts, at)
        if version == self._known_in and full_report == self._known:
            return []
        downgraded = said_in(version, full_report)
        if downgraded == self.state.published:
            self._known, self._known_in = full_report, version
            return []
        self.state.published = replace(downgraded, revision=downgraded.revision + 1)
        return [Publish(self.state.published)]

    def _say(self, effects: list[Effect]) -> Iterator[Effect]:
        """Convert each message to its receiver's protocol version, and drop those that it cannot express.

        Also add the hierarchy's maintenance record to each write to the arbiter.
        """
        for effect in effects:
            if isinstance(effect, AskArbiter):
                yield maintenance.told_to_arbiter(self.state, effect)
            elif not isinstance(effect, Send):
                yield effect
            elif converted := said_to(self.state.peers[effect.to].vocabulary, effect.message):
                yield effect if converted is effect.message else Send(effect.to, converted)
