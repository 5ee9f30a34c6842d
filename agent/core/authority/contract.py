"""What the core asks of a mode of authority, whichever it is.

The invariant that each mode keeps in its own way: a node starts nothing of a hierarchy unless its
standing is HELD. A standing becomes HELD only after what it rests on is durable.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from enum import Enum

from agent.core.authority.persistence import Ledger
from agent.core.blocker import Blocker
from agent.core.effects import Effect, Persist
from agent.core.enums import Trust
from agent.core.events import Event
from agent.core.ids import FOREVER, HierarchyId, Instant, NodeId
from agent.core.messages import Register, Stance
from agent.core.model import Cluster
from agent.core.state import OwnershipLife


class Standing(Enum):
    """A node's claim to a hierarchy."""

    NONE = "none"
    SEEKING = "seeking"  # asked for, or waiting for the disk
    HELD = "held"
    EXPIRED = "expired"  # the grants have run out: start nothing, ask anew, be harmless in time


class AuthorityMode(ABC):
    """What both modes do alike, and the answers where nobody votes."""

    def __init__(self, owned: OwnershipLife, ledger: Ledger) -> None:
        self._owned, self._ledger = owned, ledger

    # What happens

    @abstractmethod
    def step(self, event: Event) -> list[Effect]:
        """Take in what happened, if it is its business."""

    @abstractmethod
    def pass_time(self, at: Instant) -> list[Effect]:
        """What time alone brings about."""

    @abstractmethod
    def hear(self, register: Register, at: Instant) -> list[Effect]:
        """Somebody told his newest register."""

    # What this node wants

    def why_not(self, hierarchy: HierarchyId, at: Instant) -> Blocker | None:  # noqa: ARG002
        """Why `seek` wouldn't begin: who must agree, and doesn't or can't yet."""
        return None

    @abstractmethod
    def seek(self, hierarchy: HierarchyId, at: Instant, trust: Trust = Trust.IN_SYNC) -> list[Effect]:
        """Try to become the owner; `trust` says why this node's copy of replicated data may be used."""

    @abstractmethod
    def release(
        self, hierarchy: HierarchyId, at: Instant, *, successor: NodeId | None, held: bool
    ) -> list[Effect]:
        """Stop being the owner (or, without an owner, record that it is held out of service)."""

    @abstractmethod
    def amend(self, register: Register) -> list[Effect]:
        """The owner says more, within its term; in force once it is `agreed`."""

    def nothing_runs(self, hierarchy: HierarchyId, at: Instant) -> None:  # noqa: B027 (nobody is bound)
        """Nothing of it runs here any more, by whatever authority there was."""

    def confirm_off(self, voter: NodeId) -> None:  # noqa: B027 (nobody is missing)
        """An operator confirms that a voter is off: one of `unheard_voters`, or an owner."""

    def record(self) -> Persist:
        """Everything durable as it is now, to be written once more."""
        return self._ledger.record()

    # What is so

    @abstractmethod
    def standing(self, hierarchy: HierarchyId, at: Instant) -> Standing:
        """May this node run it now?"""

    def register(self, hierarchy: HierarchyId) -> Register:
        """The newest register that this node knows."""
        return self._owned.registers[hierarchy]

    def reported_register(self, hierarchy: HierarchyId) -> Register:
        """The register as peers may hear it."""
        return self.register(hierarchy)

    @abstractmethod
    def agreed(self, hierarchy: HierarchyId) -> bool:
        """Does everybody who may own it later know its register as it is now?"""

    def stance(self, hierarchy: HierarchyId) -> Stance | None:  # noqa: ARG002
        """What heartbeats say of it, beside the register."""
        return None

    def safe_until(self, hierarchy: HierarchyId) -> Instant:  # noqa: ARG002
        """Until when it may run here, with the time to make it harmless: nobody else starts it before."""
        return FOREVER

    def why_unable(self) -> str:
        """Why this node can take nothing over, whatever it is; empty if it can, as far as is known."""
        return f"its state can't be written to disk: {self._ledger.failed}" if self._ledger.failed else ""

    def why_no_change(self, after: Cluster, at: Instant) -> str:  # noqa: ARG002
        """Why this node's next life may not go by other voters; empty if it may. `at` FOREVER: not ever."""
        return ""

    def unheard_voters(self) -> tuple[NodeId, ...]:
        """Voters that a node which lost its memory has to hear first."""
        return ()
