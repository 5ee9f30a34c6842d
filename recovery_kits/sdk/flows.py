"""The lists of forwarded connections that the agent replicates for a load balancer kit."""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from msgspec import Meta

MAX_FLOWS = 50_000  # The size limit of one resource's replicated list.

_Address = Annotated[bytes, Meta(min_length=4, max_length=4)]
_Port = Annotated[int, Meta(ge=0, le=65_535)]


class Flow(NamedTuple):
    """A forwarded TCP connection or UDP exchange. Agents exchange the fields in this order."""

    protocol: int  # The IP protocol number.
    local: _Address  # The virtual address.
    local_port: _Port
    remote: _Address  # The client.
    remote_port: _Port
    target: _Address
    target_port: _Port = 0  # Both of these ports are 0 unless the flow is translated.
    nat_port: _Port = 0  # The source port that the target sees.


class FlowLists:
    """The flow list of each resource. This base class replicates nothing, for a kit without an agent."""

    def __init__(self) -> None:
        self._latest = dict[str, Collection[Flow]]()

    def latest(self, tag: str) -> Collection[Flow]:
        """Return the last list of the resource's most recent owner, which may be this node."""
        return self._latest.get(tag, ())

    def publish(self, tag: str, flows: frozenset[Flow]) -> None:
        """Replace the resource's list, and replicate it in the background."""
        self._latest[tag] = flows

    async def finish(self, tag: str, timeout_s: float) -> None:
        """Wait up to `timeout_s` until the reachable standbys have the list, and then stop replicating it."""


@dataclass
class FlowExchange:
    """The link between the kits and the replication service, which starts after they were created."""

    lists: FlowLists = field(default_factory=FlowLists)
