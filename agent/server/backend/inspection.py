"""Reads the recent activity of a resource, and the metrics of its kit, from any node.

Invariants:
- A query reads only what the node already has in memory. It runs no program and bypasses the core, so
  periodic sampling does not fill the core's journal.
- A node that does not respond is reported, and does not hide the other responses.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.core.ids import NodeId, Tag
from agent.core.text.output import join_output
from agent.decoding import convert
from agent.executor.activity import ActionResult, ActivityLog, OutputLine
from agent.runtime.context import ServiceContext
from recovery_kits.contract import Kit

RPC_TIMEOUT_S = 2.0


class Activity(msgspec.Struct, frozen=True, kw_only=True):
    """The most recent results of a resource on one node, since that node's agent started."""

    last_check: ActionResult | None = None
    last_action: ActionResult | None = None  # The last action other than a check.
    output: list[OutputLine] = []  # Oldest first. Empty unless the output was requested.
    trouble: str = ""  # The reason why the node did not report its activity.


class ActivityQuery(msgspec.Struct, frozen=True):
    """The request for the activity of one resource."""

    tag: str
    with_output: bool


class KitSample(msgspec.Struct, frozen=True, kw_only=True):
    """The part of `Kit.details` that is charted: a balancer's counters, or the legs of a mirror."""

    pool: str = ""
    polled_ms: int = 0  # The monotonic time at which the counters were read, or 0 if they never were.
    requests: int = 0
    errors: int = 0
    answer_ms: int = 0
    others: list[KitSample] = []  # The load balancer's other pools.
    legs: list[dict[str, Any]] = []


ACTIVITY = Method("resource-activity", json_of(ActivityQuery), json_of(Activity), RPC_TIMEOUT_S)
SAMPLE = Method("kit-samples", json_of(list[str]), json_of(dict[str, KitSample]), RPC_TIMEOUT_S)


class Inspector:
    """Queries nodes about their resources, and answers such queries from peers."""

    def __init__(
        self, context: ServiceContext, log: ActivityLog, get_kits: Callable[[], Mapping[Tag, Kit[Any]]]
    ) -> None:
        self._context, self._log, self._get_kits = context, log, get_kits
        context.rpc.register(ACTIVITY, self._local_activity)
        context.rpc.register(SAMPLE, self._local_samples)

    async def activity(self, tag: str, nodes: list[str], *, with_output: bool) -> dict[str, Activity]:
        """Return the activity of a resource on each of `nodes`."""
        query = ActivityQuery(tag, with_output)

        async def query_node(node: str) -> Activity:
            if node == self._context.me:
                return await self._local_activity(query)
            try:
                return await self._context.rpc.call(NodeId(node), ACTIVITY, query)
            except PeerUnavailableError as error:
                return Activity(trouble=str(error))

        return dict(zip(nodes, await asyncio.gather(*map(query_node, nodes)), strict=True))

    async def samples(self, node: str, tags: list[str]) -> dict[str, KitSample]:
        """Return the metrics of the kits of `tags` on `node`, without those that are unavailable."""
        if node == self._context.me:
            return await self._local_samples(tags)
        try:
            return await self._context.rpc.call(NodeId(node), SAMPLE, tags)
        except PeerUnavailableError:
            return {}

    async def _local_activity(self, query: ActivityQuery) -> Activity:
        tag = Tag(query.tag)
        if tag not in self._get_kits():
            return Activity(trouble=f"{tag} is not in the configuration of {self._context.me}")
        return Activity(
            last_check=_reveal(self._log.checks.get(tag)),
            last_action=_reveal(self._log.actions.get(tag)),
            output=self._log.output(tag) if query.with_output else [],
        )

    async def _local_samples(self, tags: list[str]) -> dict[str, KitSample]:
        kits = self._get_kits()
        return {tag: sample for tag in tags if tag in kits and (sample := _sample(kits[Tag(tag)]))}


def _sample(kit: Kit[Any]) -> KitSample | None:
    try:
        return convert(kit.details(), KitSample)
    except Exception:  # noqa: BLE001 (a defective kit must not hide the others; `kage mirror` reports its error)
        return None


def _reveal(result: ActionResult | None) -> ActionResult | None:
    """Return a result with its output in the reason, as the console shows it to an operator."""
    return result and msgspec.structs.replace(result, why=join_output(result.why, result.output))
