"""Authority for `quorum = "none"`: any live node may take ownership, without an election.

This mode does not prevent split brain: two partitioned nodes can own a hierarchy at the same time. The status
output therefore shows a permanent warning.

Invariants:
- A takeover is durable before it is announced or acted on.
- The newest register wins, so all owners but one step down when a partition heals.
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
    """Authority mode without voting, in which a node owns a hierarchy once its takeover is on disk."""

    def __init__(
        self,
        me: NodeId,
        life: OwnershipLife,
        cluster: Cluster,
        *,
        beside: Callable[[], Durable],
        deadlines: Deadlines,
    ) -> None:
        """Initialize the mode. `other_durable` returns the state to persist along with the registers."""
        super().__init__(life, Ledger(life, self._durable, deadlines))
        self._me, self._cluster, self._beside = me, cluster, beside

    def step(self, event: Event) -> list[Effect]:
        """Handle the results of disk writes, and ignore all other events."""
        match event:
            case Persisted(at, serial):
                return self._persisted(serial, at)
            case PersistFailed(at, serial, error):
                return self._persist_failed(serial, error, at)
            case _:
                return []

    def pass_time(self, at: Instant) -> list[Effect]:
        """Retry a failed disk write when the retry is due."""
        return self._ledger.retry(at)

    def hear(self, register: Register, at: Instant) -> list[Effect]:
        """Adopt a received register if it is newer, and step down if this node is no longer the owner."""
        name = register.hierarchy
        current, spec = self._owned.registers[name], self._cluster.hierarchy(name)
        if not is_newer(register, current, spec):
            return []
        self._owned.pending.pop(name, None)  # A pending takeover was based on the superseded register.
        if register.owner == self._me:  # A previous run wrote it, and this run does not remember it.
            return self._own(register)
        self._owned.registers[name] = register
        if current.owner != self._me:
            return [self.record()]
        text = say("stops-for-owner", owner=register.owner or say("nobody"), term=register.term)
        return [self.record(), notify(at, Kind.OWNERSHIP_LOST, Severity.ALARM, text, hierarchy=name)]

    def seek(
        self,
        hierarchy: HierarchyId,
        at: Instant,  # noqa: ARG002 (only the majority mode needs it)
        trust: Trust = Trust.IN_SYNC,
    ) -> list[Effect]:
        """Take over the hierarchy in the next term. Ownership starts once the new register is on disk."""
        register = self._owned.registers[hierarchy]
        return self._own(taken(register, self._me, register.term + 1, trust=trust))

    def release(
        self, hierarchy: HierarchyId, at: Instant, *, successor: NodeId | None, held: bool
    ) -> list[Effect]:
        """Release the hierarchy before the disk write. Unlike a takeover, a release is safe to lose."""
        register = released(self._owned.registers[hierarchy], successor=successor, held=held)
        self._owned.registers[hierarchy] = register
        # An operator's hold cancels a takeover that is not yet on disk.
        self._owned.pending.pop(hierarchy, None)
        text = say("released-held") if held else say("released", to=successor or say("any-node"))
        return [self.record(), notify(at, Kind.OWNERSHIP_RELEASED, Severity.INFO, text, hierarchy=hierarchy)]

    def amend(self, register: Register) -> list[Effect]:
        """Apply a change to the register immediately and persist it. No other node has to acknowledge it."""
        current = self._owned.registers[register.hierarchy]
        if register == current:
            return []
        self._owned.registers[register.hierarchy] = replace(register, revision=current.revision + 1)
        return [self.record()]

    def standing(self, hierarchy: HierarchyId, at: Instant) -> Standing:  # noqa: ARG002 (there is no lease)
        """Return the authority status, which is HELD from a durable takeover until a newer register."""
        if hierarchy in self._owned.pending:
            return Standing.SEEKING
        return Standing.HELD if self._owned.registers[hierarchy].owner == self._me else Standing.NONE

    def agreed(self, hierarchy: HierarchyId) -> bool:  # noqa: ARG002
        """Return whether all changes are on the local disk, which suffices for a commit in this mode."""
        return self._ledger.is_idle

    def _persisted(self, serial: int, at: Instant) -> list[Effect]:
        """Complete the pending takeovers that the disk write `serial` has made durable."""
        effects = self._ledger.persisted(serial, at)
        for name, pending in list(self._owned.pending.items()):
            if pending.serial <= serial:
                del self._owned.pending[name]
                self._owned.registers[name] = pending.register
                text = say("owns", term=pending.register.term)
                effects.append(notify(at, Kind.OWNERSHIP_TAKEN, Severity.INFO, text, hierarchy=name))
        return effects

    def _persist_failed(self, serial: int, why: str, at: Instant) -> list[Effect]:
        """Cancel the pending takeovers after a failed disk write. Existing ownership is not affected."""
        if self._ledger.is_newest(serial):  # Otherwise a newer write with the same takeovers is pending.
            self._owned.pending.clear()
        return self._ledger.persist_failed(why, say("store-failed", why=why), at)

    def _own(self, register: Register) -> list[Effect]:
        """Persist a register that names this node as the owner. It is pending until the write completes."""
        serial = self._ledger.next_serial
        self._owned.pending[register.hierarchy] = Pending(serial=serial, register=register)
        return [self._ledger.record()]

    def _durable(self) -> Durable:
        pending = {name: takeover.register for name, takeover in self._owned.pending.items()}
        registers = self._owned.registers | pending
        other = self._beside()
        return replace(other, registers=(*registers.values(), *other.registers))
