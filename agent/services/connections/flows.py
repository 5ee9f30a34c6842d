"""Replication of the connections that a load balancer forwards, so that the next owner can continue them.

Invariant: a node sends no list for a hierarchy that another node owns, because its list would be outdated.
"""

import asyncio
import logging
from collections.abc import Collection

import msgspec

from agent.comm.rpc import Codec, Method, json_of
from agent.core.ids import Tag
from agent.decoding import decode_msgpack
from agent.runtime.context import ServiceContext
from agent.services.connections.replication import ConnectionList, ListReplicator
from recovery_kits.sdk.flows import MAX_FLOWS, Flow, FlowExchange, FlowLists

_POLL_INTERVAL_S = 0.01

_log = logging.getLogger(__name__)


class FlowUpdate(msgspec.Struct, frozen=True):
    """A change to the flow list of one resource. With `replace`, the receiver first empties its list."""

    tag: Tag
    added: list[Flow]
    removed: list[Flow]
    replace: bool


FLOWS = Method(
    "flows",
    Codec(msgspec.msgpack.encode, lambda body: decode_msgpack(body, type=FlowUpdate)),
    json_of(bool),
    timeout_s=1.5,
)


class ReplicatedFlows(FlowLists):
    """The flow lists of an agent, which the kits reach through `exchange`."""

    def __init__(self, context: ServiceContext, exchange: FlowExchange) -> None:
        super().__init__()
        self._context = context
        self._replicator = ListReplicator[Flow](context, method=FLOWS, update=FlowUpdate, limit=MAX_FLOWS)
        exchange.lists = self

    async def run(self) -> None:
        """Keep the standbys' lists up to date until cancelled."""
        await self._replicator.run()

    def latest(self, tag: str) -> Collection[Flow]:
        """Return the list that a peer has sent since this node last published one, or else its own."""
        received = self._replicator.peek_received(Tag(tag))
        return super().latest(tag) if received is None else received

    def publish(self, tag: str, flows: frozenset[Flow]) -> None:
        """Replace the resource's list, and replicate it in the background."""
        context = self._context
        for hierarchy in context.config.cluster.hierarchies:
            has_resource = any(resource.tag == tag for resource in hierarchy.resources)
            if has_resource and context.cluster.owner_of(hierarchy.name) in {context.me, None}:
                super().publish(tag, flows)
                self._replicator.take_received(Tag(tag))
                self._replicator.detect_restarts()
                self._replicator.publish(Tag(tag), ConnectionList(flows, hierarchy.nodes, is_current=True))

    async def finish(self, tag: str, timeout_s: float) -> None:
        """Wait up to `timeout_s` until the reachable standbys have the list, and then stop replicating it."""
        deadline_s = self._context.clock.monotonic() + timeout_s
        try:
            while lagging := self._replicator.lagging_standbys(Tag(tag)):
                if self._context.clock.monotonic() >= deadline_s:
                    _log.warning(
                        "%s: the final list of forwarded connections did not reach %s.",
                        tag,
                        ", ".join(lagging),
                    )
                    break
                await asyncio.sleep(_POLL_INTERVAL_S)
        finally:
            self._replicator.withdraw(Tag(tag))
