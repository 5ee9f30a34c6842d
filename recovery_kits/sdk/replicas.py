"""The interface through which a kit with replicated data reads and updates the set of in-sync replicas.

Only kits that set `Kit.replicated` need it.
"""

from collections.abc import Collection
from typing import Protocol

from agent.core.enums import Holds


class NotAgreed(Exception):  # noqa: N818
    """Raised when a majority cannot confirm a new set of in-sync replicas because this node is not the
    owner.
    """


class Replicas(Protocol):
    """Access to a hierarchy's in-sync set: the nodes whose replicas contain every acknowledged write.

    The cluster's voters store the set. A kit receives this interface as `tools.replicas`.
    """

    def in_sync(self) -> tuple[str, ...]:
        """Return the nodes with in-sync replicas, as currently known to this node, or () if there is none
        yet.
        """

    async def agree(self, nodes: Collection[str]) -> None:
        """Declare that exactly `nodes` have in-sync replicas of this resource, and wait for a majority to
        confirm it.

        When the call returns, no future owner of the hierarchy will use a replica on any other node. Only
        then may the kit acknowledge a write that the excluded nodes have not received. A newly added node
        appears in `in_sync` shortly afterwards.

        The call waits for as long as no majority responds. It raises NotAgreed if this node loses its
        authority over the hierarchy.

        An owner may have continued without its own replica, so a kit must never start from a replica that
        `in_sync` does not list.
        """

    def found(self, holds: Holds, as_of_s: int = 0) -> None:
        """Report the state of this node's replica to the agent. Call this method whenever the state changes.

        The agent uses the report to validate operator commands. For a complete but stale replica, `as_of_s`
        is the time, in seconds since the epoch, up to which it received every write.
        """

    def is_going_down(self, node: str) -> bool:
        """Return whether the agent of `node` has stopped after announcing the shutdown of its host.

        A kit need not wait for a lost connection to that node to recover, but must still call `agree`. The
        result is False while this node has no majority that could agree.
        """

    def awaited(self) -> tuple[str, ...]:
        """Return the peers for whose replicas a `restore` may briefly wait, whether or not they are in sync.

        These peers respond, have a usable disk and are not going down. There are none in a failover.
        """


class _NotReplicated:
    def in_sync(self) -> tuple[str, ...]:
        return ()

    async def agree(self, nodes: Collection[str]) -> None:
        raise NotAgreed(f"no other node can confirm that the replicas on {', '.join(nodes)} are in sync")

    def found(self, holds: Holds, as_of_s: int = 0) -> None:
        pass

    def is_going_down(self, node: str) -> bool:  # noqa: ARG002
        return False

    def awaited(self) -> tuple[str, ...]:
        return ()


# The default for kits without replicated data, and for use outside an agent. Its `agree` always raises.
NOT_REPLICATED: Replicas = _NotReplicated()
