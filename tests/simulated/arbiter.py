"""A simulated arbiter: an external compare-and-swap store behind a network that loses and delays requests."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from agent.core.authority.joint_arbiter import Held, joined, parted
from agent.core.effects import AskArbiter
from agent.core.enums import ArbiterOutcome
from agent.core.events import ArbiterAnswered
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import ArbiterRecord, Register
from agent.core.model import FIRST_VOTERS, Cluster
from agent.core.protocol_version import LONG_VOTES
from agent.core.state import NodeState
from tests.simulated.machine import Agent, Machine

if TYPE_CHECKING:
    from tests.simulated.world import World

PATIENCE_MS = 5_000
FIRST = "first"  # The fingerprint of the only arbiter, unless the configuration lists arbiters.


def marks_of(cluster: Cluster) -> tuple[str, ...]:
    """Return the fingerprints of the arbiters that vote in this configuration."""
    return cluster.arbiters or (FIRST,)


class Arbiter:
    """The arbiter stores of a cluster, together with the client that the agents use to reach them.

    A call times out after a third of `dead_after`. An owner that renews an extended lease waits for at least
    `EXTENDED_TIMEOUT_MS`, as the real client does.
    """

    def __init__(self, world: World, random: Random) -> None:
        self.world, self.random = world, random
        self.away = self.refuses = False
        self.unreachable = set[NodeId]()
        self.loses = 0.0  # The probability of losing a request, and separately a response.
        self.least_ms = 1  # The minimum one-way latency.
        # The maximum extra latency. A request may be applied long after its client has timed out.
        self.late_ms = 0
        # The records of each arbiter, by the arbiter's fingerprint.
        self.stores = defaultdict[str, dict[HierarchyId, Held]](dict)
        self.versions = 0

    @property
    def held(self) -> dict[HierarchyId, Held]:
        """Return the records of the first arbiter, by hierarchy."""
        return self.stores[FIRST]

    def heal(self) -> None:
        """Remove all injected faults, so that every node gets prompt responses from the arbiter."""
        self.away = self.refuses = False
        self.loses, self.least_ms, self.late_ms = 0.0, 1, 0
        self.unreachable.clear()

    def is_reached_by(self, machine: Machine) -> bool:
        """Return whether the host can reach the arbiter, which also stands for every other external
        service.
        """
        return not self.away and machine.name not in self.unreachable

    def ask(self, machine: Machine, agent: Agent, asked: AskArbiter) -> None:
        """Execute an `AskArbiter` effect. The agent receives exactly one `ArbiterAnswered` unless it exits
        first.
        """
        world, limit_ms = self.world, self._limit_ms(machine.name, asked)
        fingerprints = marks_of(agent.node.state.cluster)
        expected = parted(asked.expected, len(fingerprints))
        answered, found = list[bool](), list[Held]()

        def answer(outcome: ArbiterOutcome, held: Held, why: str) -> None:
            if not answered:
                answered.append(True)
                at = machine.clock(world.now)
                world.step(machine, agent, ArbiterAnswered(at, asked.request, outcome, held[0], held[1], why))

        def reply(outcome: ArbiterOutcome, held: Held, why: str = "") -> None:
            world.deliver_to(machine, agent, self._delay_ms(), answer, outcome, held, why)

        def arrives(before: ArbiterOutcome = ArbiterOutcome.OK) -> None:
            """Deliver the request to the next arbiter. After a conflict, the remaining arbiters are only
            read.
            """
            if self.refuses:
                reply(ArbiterOutcome.REFUSED, (None, None), "access denied")
                return
            request = replace(asked, expected=expected[len(found)])
            outcome, held = self._ask_one(fingerprints[len(found)], request, agent.node.state, before)
            found.append(held)
            if answered:
                world.counts["arbiter writes after their time limit"] += asked.write is not None
            elif self._lost():
                is_written = asked.write is not None and outcome is ArbiterOutcome.OK
                world.counts["arbiter writes whose answer was lost"] += is_written
            elif len(found) < len(fingerprints):
                world.at(world.now + 2 * self._delay_ms(), arrives, outcome)
            else:
                reply(outcome, joined(found, machine.name))

        if self.is_reached_by(machine) and not self._lost():
            world.at(world.now + self._delay_ms(), arrives)
        world.deliver_to(
            machine, agent, limit_ms, answer, ArbiterOutcome.UNANSWERED, (None, None), "no answer in time"
        )

    def _ask_one(
        self, mark: str, asked: AskArbiter, node: NodeState, before: ArbiterOutcome
    ) -> tuple[ArbiterOutcome, Held]:
        """Serve the request at one arbiter. `earlier_outcome` is the result at the arbiters that came before
        it.
        """
        if before is not ArbiterOutcome.OK:
            asked = replace(asked, write=None)
        outcome, held = self._read_by(node, *self._serve(mark, asked))
        return before if before is not ArbiterOutcome.OK else outcome, held

    def _limit_ms(self, client: NodeId, asked: AskArbiter) -> int:
        fingerprints = marks_of(self.world.machines[client].cluster)
        records = [self.stores[mark].get(asked.hierarchy, (None, None)) for mark in fingerprints]
        held, limit_ms = joined(records, client)[0], self.world.grant_ms // 3
        if asked.write and asked.write.long and held and held.long and held.candidate == client:
            return max(limit_ms, PATIENCE_MS)
        return limit_ms

    def _read_by(self, node: NodeState, outcome: ArbiterOutcome, held: Held) -> tuple[ArbiterOutcome, Held]:
        """Return the response as the node's release would decode it.

        The first release ignores unknown fields and rejects a record in a newer document format.
        """
        record, version = held
        if node.speaks >= LONG_VOTES or record is None or version is None:
            return outcome, held
        if self.has_other_format(record):
            return ArbiterOutcome.REFUSED, (None, None)
        return outcome, (replace(record, runs_ms=0, long=False, voter_list=FIRST_VOTERS), version)

    @staticmethod
    def has_other_format(record: ArbiterRecord) -> bool:
        """Return whether `agent.arbiters.documents` writes this record in a format that the first release
        rejects.
        """
        return record.long or record.voter_list.number > 0

    def _serve(self, mark: str, asked: AskArbiter) -> tuple[ArbiterOutcome, Held]:
        store = self.stores[mark]
        held = store.get(asked.hierarchy, (None, None))
        if asked.write is None:
            return ArbiterOutcome.OK, held
        self.world.counts["arbiter writes"] += 1
        if held[1] != asked.expected:
            self.world.counts["arbiter writes refused for another's"] += 1
            return ArbiterOutcome.CONFLICT, held
        self.versions += 1
        store[asked.hierarchy] = asked.write, f"v{self.versions}"
        self.world.recorded(asked.write.register)
        return ArbiterOutcome.OK, store[asked.hierarchy]

    def votes_for(self, register: Register, cluster: Cluster) -> bool:
        """Return whether all arbiters of the configuration store this register and vote for its owner."""
        records = [self.stores[mark].get(register.hierarchy, (None, None))[0] for mark in marks_of(cluster)]
        return all(
            record is not None and record.register == register and record.candidate == register.owner
            for record in records
        )

    def _lost(self) -> bool:
        return self.loses > 0 and self.random.random() < self.loses

    def _delay_ms(self) -> int:
        return self.least_ms + (self.random.randrange(self.late_ms) if self.late_ms else 0)
