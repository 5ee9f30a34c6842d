"""Authority in mode `quorum = "none"`: whoever is alive may own.

Keeps: a takeover is durable before it is told or acted on; the newest register heard wins, so when
parted nodes meet again all but one of two owners step down. It does not keep two parted nodes from
owning at the same time: that is what the mode lacks, and why it is shown as a permanent warning.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from agent.core.authority.contract import AuthorityMode, Standing
from agent.core.authority.persistence import Ledger
from agent.core.authority.registers import is_newer, released, taken
from agent.core.deadlines import Deadlines
from agent.core.effects import Durable, Effect, Kind, Severity, notify
from agent.core.enums import Trust
from agent.core.events import Event, Persisted, PersistFailed
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import Register
from agent.core.model import Cluster
from agent.core.phrases import say
from agent.core.state import OwnershipLife, Pending


class LivenessBased(AuthorityMode):
    """Registers of every hierarchy, and the changes of them that wait for the disk."""

    def __init__(
        self,
        me: NodeId,
        life: OwnershipLife,
        cluster: Cluster,
        *,
        beside: Callable[[], Durable],
        deadlines: Deadlines,
    ) -> None:
        """`beside`: what else is to be durable."""
        super().__init__(life, Ledger(life, self._durable, deadlines))
        self._me, self._cluster, self._beside = me, cluster, beside

    def step(self, event: Event) -> list[Effect]:
        """Only what becomes of records matters."""
        match event:
            case Persisted(at, serial):
                return self._persisted(serial, at)
            case PersistFailed(at, serial, why):
                return self._persist_failed(serial, why, at)
            case _:
                return []

    def pass_time(self, at: Instant) -> list[Effect]:
        """Only a store that failed waits for time to pass."""
        return self._ledger.retry(at)

    def hear(self, register: Register, at: Instant) -> list[Effect]:
        """Believe the newest; step down if it isn't mine any more."""
        name = register.hierarchy
        mine, spec = self._owned.registers[name], self._cluster.hierarchy(name)
        if not is_newer(register, mine, spec):
            return []
        self._owned.pending.pop(name, None)  # it rested on what was known before: somebody was quicker
        if register.owner == self._me:  # of an earlier life that this node doesn't remember
            return self._own(register)
        self._owned.registers[name] = register
        if mine.owner != self._me:
            return [self.record()]
        text = say("stops-for-owner", owner=register.owner or say("nobody"), term=register.term)
        return [self.record(), notify(at, Kind.OWNERSHIP_LOST, Severity.ALARM, text, hierarchy=name)]

    def seek(
        self,
        hierarchy: HierarchyId,
        at: Instant,  # noqa: ARG002 (a campaign needs it)
        trust: Trust = Trust.IN_SYNC,
    ) -> list[Effect]:
        """Become the owner as soon as that is on disk."""
        register = self._owned.registers[hierarchy]
        return self._own(taken(register, self._me, register.term + 1, trust=trust))

    def release(
        self, hierarchy: HierarchyId, at: Instant, *, successor: NodeId | None, held: bool
    ) -> list[Effect]:
        """At once: forgetting a release is safe, forgetting a takeover isn't."""
        register = released(self._owned.registers[hierarchy], successor=successor, held=held)
        self._owned.registers[hierarchy] = register
        self._owned.pending.pop(hierarchy, None)  # an operator's hold ends a takeover that waits for the disk
        text = say("released-held") if held else say("released", to=successor or say("any-node"))
        return [self.record(), notify(at, Kind.OWNERSHIP_RELEASED, Severity.INFO, text, hierarchy=hierarchy)]

    def amend(self, register: Register) -> list[Effect]:
        """In force at once; nobody has to agree."""
        mine = self._owned.registers[register.hierarchy]
        if register == mine:
            return []
        self._owned.registers[register.hierarchy] = replace(register, revision=mine.revision + 1)
        return [self.record()]

    def standing(self, hierarchy: HierarchyId, at: Instant) -> Standing:  # noqa: ARG002 (a lease needs it)
        """HELD as soon as the register that says so is durable, until a newer one is heard."""
        if hierarchy in self._owned.pending:
            return Standing.SEEKING
        return Standing.HELD if self._owned.registers[hierarchy].owner == self._me else Standing.NONE

    def agreed(self, hierarchy: HierarchyId) -> bool:  # noqa: ARG002
        """It is only to be on disk."""
        return self._ledger.is_idle

    def _persisted(self, serial: int, at: Instant) -> list[Effect]:
        """Takeovers recorded by then now hold."""
        effects = self._ledger.persisted(serial, at)
        for name, pending in list(self._owned.pending.items()):
            if pending.serial <= serial:
                del self._owned.pending[name]
                self._owned.registers[name] = pending.register
                text = say("owns", term=pending.register.term)
                effects.append(notify(at, Kind.OWNERSHIP_TAKEN, Severity.INFO, text, hierarchy=name))
        return effects

    def _persist_failed(self, serial: int, why: str, at: Instant) -> list[Effect]:
        """No takeover comes true; what already held goes on."""
        if self._ledger.is_newest(serial):  # else a newer record, with the same takeovers, is on its way
            self._owned.pending.clear()
        return self._ledger.persist_failed(why, say("store-failed", why=why), at)

    def _own(self, register: Register) -> list[Effect]:
        """It is mine as soon as that is on disk."""
        serial = self._ledger.next_serial
        self._owned.pending[register.hierarchy] = Pending(serial=serial, register=register)
        return [self._ledger.record()]

    def _durable(self) -> Durable:
        pending = {name: each.register for name, each in self._owned.pending.items()}
        registers = self._owned.registers | pending
        beside = self._beside()
        return replace(beside, registers=(*registers.values(), *beside.registers))
