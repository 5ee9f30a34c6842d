"""A simulated arbiter: an external compare-and-swap store behind a network that loses and delays requests."""

from collections import defaultdict
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from agent.core.authority.joint_arbiter import VersionedRecord, merge_records, split_version
from agent.core.effects import AskArbiter
from agent.core.enums import ArbiterOutcome
from agent.core.events import ArbiterAnswered
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Register
from agent.core.model import Cluster
from tests.simulated.machine import Agent, Machine

if TYPE_CHECKING:
    from tests.simulated.world import World

EXTENDED_TIMEOUT_MS = 5_000
FIRST_ARBITER = "first"  # The fingerprint of the only arbiter, unless the configuration lists arbiters.


def arbiter_fingerprints(cluster: Cluster) -> tuple[str, ...]:
    """Return the fingerprints of the arbiters that vote in this configuration."""
    return cluster.arbiters or (FIRST_ARBITER,)


class Arbiter:
    """The arbiter stores of a cluster, together with the client that the agents use to reach them.

    A call times out after a third of `dead_after`. An owner that renews an extended lease waits for at least
    `EXTENDED_TIMEOUT_MS`, as the real client does.
    """

    def __init__(self, world: World, random: Random) -> None:
        self.world, self.random = world, random
        self.away = self.refuses = False
        self.unreachable = set[NodeId]()
        self.loss_rate = 0.0  # The probability of losing a request, and separately a response.
        self.timeout_divisor = 3  # With 2, a call waits as long as the real client does for a slow store.
        self.min_latency_ms = 1  # The minimum one-way latency.
        # The maximum extra latency. A request may be applied long after its client has timed out.
        self.max_extra_latency_ms = 0
        # The records of each arbiter, by the arbiter's fingerprint.
        self.stores = defaultdict[str, dict[HierarchyId, VersionedRecord]](dict)
        self.versions = 0

    @property
    def first_store(self) -> dict[HierarchyId, VersionedRecord]:
        """Return the records of the first arbiter, by hierarchy."""
        return self.stores[FIRST_ARBITER]

    def heal(self) -> None:
        """Remove all injected faults, so that every node gets prompt responses from the arbiter."""
        self.away = self.refuses = False
        self.loss_rate, self.min_latency_ms, self.max_extra_latency_ms = 0.0, 1, 0
        self.unreachable.clear()

    def is_reached_by(self, machine: Machine) -> bool:
        """Return whether the host can reach the arbiter, which also stands for every other external
        service.
        """
        return not self.away and machine.name not in self.unreachable

    def send_request(self, machine: Machine, agent: Agent, call: AskArbiter) -> None:
        """Execute an `AskArbiter` effect. The agent receives exactly one `ArbiterAnswered` unless it exits
        first.
        """
        world, limit_ms = self.world, self._timeout_ms(machine.name, call)
        fingerprints = arbiter_fingerprints(agent.node.state.cluster)
        expected = split_version(call.expected, len(fingerprints))
        answered, found = list[bool](), list[VersionedRecord]()

        def answer(outcome: ArbiterOutcome, held: VersionedRecord, why: str) -> None:
            if not answered:
                answered.append(True)
                at = machine.clock(world.now)
                world.step(machine, agent, ArbiterAnswered(at, call.request, outcome, held[0], held[1], why))

        def reply(outcome: ArbiterOutcome, held: VersionedRecord, why: str = "") -> None:
            world.deliver_to(machine, agent, self._delay_ms(), answer, outcome, held, why)

        def arrives(before: ArbiterOutcome = ArbiterOutcome.OK) -> None:
            """Deliver the request to the next arbiter. After a conflict, the remaining arbiters are only
            read.
            """
            if self.refuses:
                reply(ArbiterOutcome.REFUSED, (None, None), "access denied")
                return
            request = replace(call, expected=expected[len(found)])
            outcome, held = self._serve_at_one(fingerprints[len(found)], request, before)
            found.append(held)
            if answered:
                world.counts["arbiter writes after their time limit"] += call.write is not None
            elif self._is_dropped():
                is_written = call.write is not None and outcome is ArbiterOutcome.OK
                world.counts["arbiter writes whose answer was lost"] += is_written
            elif len(found) < len(fingerprints):
                world.at(world.now + 2 * self._delay_ms(), arrives, outcome)
            else:
                reply(outcome, merge_records(found, machine.name))

        if self.is_reached_by(machine) and not self._is_dropped():
            world.at(world.now + self._delay_ms(), arrives)
        world.deliver_to(
            machine, agent, limit_ms, answer, ArbiterOutcome.UNANSWERED, (None, None), "no answer in time"
        )

    def _serve_at_one(
        self, fingerprint: str, call: AskArbiter, earlier_outcome: ArbiterOutcome
    ) -> tuple[ArbiterOutcome, VersionedRecord]:
        """Serve the request at one arbiter. `earlier_outcome` is the result at the arbiters that came before
        it.
        """
        if earlier_outcome is not ArbiterOutcome.OK:
            call = replace(call, write=None)
        outcome, held = self._serve(fingerprint, call)
        return earlier_outcome if earlier_outcome is not ArbiterOutcome.OK else outcome, held

    def _timeout_ms(self, client: NodeId, call: AskArbiter) -> int:
        fingerprints = arbiter_fingerprints(self.world.machines[client].cluster)
        records = [self.stores[mark].get(call.hierarchy, (None, None)) for mark in fingerprints]
        held, limit_ms = merge_records(records, client)[0], self.world.grant_ms // self.timeout_divisor
        if call.write and call.write.long and held and held.long and held.candidate == client:
            return max(limit_ms, EXTENDED_TIMEOUT_MS)
        return limit_ms

    def _serve(self, fingerprint: str, call: AskArbiter) -> tuple[ArbiterOutcome, VersionedRecord]:
        store = self.stores[fingerprint]
        held = store.get(call.hierarchy, (None, None))
        if call.write is None:
            return ArbiterOutcome.OK, held
        self.world.counts["arbiter writes"] += 1
        if held[1] != call.expected:
            self.world.counts["arbiter writes refused for another's"] += 1
            return ArbiterOutcome.CONFLICT, held
        self.versions += 1
        store[call.hierarchy] = call.write, f"v{self.versions}"
        self.world.notify_register_stored(call.write.register)
        return ArbiterOutcome.OK, store[call.hierarchy]

    def votes_for(self, register: Register, cluster: Cluster) -> bool:
        """Return whether all arbiters of the configuration store this register and vote for its owner."""
        records = [
            self.stores[mark].get(register.hierarchy, (None, None))[0]
            for mark in arbiter_fingerprints(cluster)
        ]
        return all(
            record is not None and record.register == register and record.candidate == register.owner
            for record in records
        )

    def _is_dropped(self) -> bool:
        return self.loss_rate > 0 and self.random.random() < self.loss_rate

    def _delay_ms(self) -> int:
        return self.min_latency_ms + (
            self.random.randrange(self.max_extra_latency_ms) if self.max_extra_latency_ms else 0
        )
