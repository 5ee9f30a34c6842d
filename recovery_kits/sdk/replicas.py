"""What a kit of replicated data may say and ask about copies; other kits need none of it."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from agent.core.enums import Holds


class NotAgreed(Exception):
    """No majority could be told which copies of the data are whole: this node isn't the owner."""


class Replicas(Protocol):
    """Whose copies of the hierarchy's data hold every acknowledged write, as voters were told."""

    def in_sync(self) -> tuple[str, ...]:
        """The nodes, as far as this one knows; (): no copy counts yet."""

    async def agree(self, nodes: Collection[str]) -> None:
        """Say that exactly these nodes' copies of this resource are whole.

        Returns once nobody who may own the hierarchy later will use any other: only then a write may be
        acknowledged without the others. A node that is new among them is listed soon after. Waits as long as
        a majority doesn't answer; raises NotAgreed when this node may not act for the hierarchy any more.
        An owner may have gone on without its own copy: a kit never starts from one that `in_sync` leaves out.
        """

    def found(self, holds: Holds, as_of_s: int = 0) -> None:
        """Say what this node's disk holds, whenever that changes: operators' verbs are judged by it.

        `as_of_s`, in seconds since 1970: until when a whole copy that doesn't count got every write.
        """


class _NotReplicated:
    def in_sync(self) -> tuple[str, ...]:
        return ()

    async def agree(self, nodes: Collection[str]) -> None:
        raise NotAgreed(f"no other node can confirm the copies of {', '.join(nodes)}")

    def found(self, holds: Holds, as_of_s: int = 0) -> None:
        pass


NOT_REPLICATED: Replicas = _NotReplicated()  # for kits that aren't, and where no agent runs
