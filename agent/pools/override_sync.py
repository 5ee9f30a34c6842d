"""Anti-entropy for load balancers' drains, rule switches and cache purges, so that a node catches up.

A command goes directly to every reachable node. In addition, each node pulls the overrides of its peers: when
a peer or this node's kit appears, and at an interval. The kit merges them.

Invariants:
- Only a digest is sent while two nodes have the same overrides.
- A peer that is down causes no error.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from agent.comm.rpc import Method, json_of
from agent.config.load import digest_of
from agent.core.ids import Tag
from agent.core.text.phrases import message
from agent.plan.pools.drain import EXPORT, MERGE
from agent.runtime.context import ServiceContext
from recovery_kits.contract import Kit, KitError

BALANCER_KIT = "haproxy"
POLL_INTERVAL_S = 1.0  # The interval at which the local view of the peers is checked.
SYNC_INTERVAL_S = 10.0
KIT_TIMEOUT_S = 2.0
TASK = "balancer overrides"

_log = logging.getLogger(__name__)


class Pull(msgspec.Struct, frozen=True):
    """A request for the overrides of one load balancer, with the digest of those that the caller has."""

    tag: Tag
    digest: str


# The response is "" if the responder has the same overrides, or cannot provide any.
PULL = Method("balancer-overrides", json_of(Pull), json_of(str), timeout_s=3.0)


class OverrideSync:
    """Merges the peers' drains and rule switches into this node's load balancers."""

    def __init__(self, context: ServiceContext, get_kits: Callable[[], Mapping[Tag, Kit[Any]]]) -> None:
        self._context, self._get_kits = context, get_kits
        self._failing = set[tuple[Tag, str]]()  # The commands whose failure has been logged.
        context.rpc.register(PULL, self._handle_pull)

    async def run(self) -> None:
        """Keep the overrides up to date until cancelled."""
        cluster, clock = self._context.cluster, self._context.clock
        synced: object = None
        due_at = 0.0
        while True:
            if tags := self._balancers():
                current = tags, {peer: cluster.incarnation_of(peer) for peer in cluster.alive_peers()}
                if current != synced or clock.monotonic() >= due_at:
                    synced, due_at = current, clock.monotonic() + SYNC_INTERVAL_S
                    await asyncio.gather(*map(self._pull, tags))
            await asyncio.sleep(POLL_INTERVAL_S if tags else SYNC_INTERVAL_S)

    def _balancers(self) -> list[Tag]:
        return [tag for tag, kit in self._get_kits().items() if kit.kind == BALANCER_KIT]

    async def _pull(self, tag: Tag) -> None:
        request = Pull(tag, digest_of(await self._control(tag, EXPORT)))
        responses, _ = await self._context.rpc.call_all(self._context.cluster.alive_peers(), PULL, request)
        for overrides in filter(None, responses.values()):
            await self._control(tag, MERGE, overrides=overrides)

    async def _handle_pull(self, request: Pull) -> str:
        overrides = await self._control(request.tag, EXPORT)
        return "" if digest_of(overrides) == request.digest else overrides

    async def _control(self, tag: Tag, verb: str, **arguments: str) -> str:
        """Run a control command of a local load balancer, and return its output, or "" if it fails."""
        if tag not in self._balancers():
            return ""
        try:
            async with asyncio.timeout(KIT_TIMEOUT_S):
                output = await self._get_kits()[tag].control(verb, arguments)
        except (KitError, TimeoutError) as error:
            if (tag, verb) not in self._failing:
                reason = str(error) or "the load balancer did not respond in time"
                _log.warning("Cannot synchronize the drains and rule switches of %s: %s", tag, reason)
            self._failing.add((tag, verb))
            self._context.conditions.note_task_failure(
                f"{tag}/overrides",
                message("kit-task-failed", tag=tag, task=TASK, why=verb),
                lifetime_s=2 * SYNC_INTERVAL_S,
                needed_as=TASK,
                tag=tag,
                is_quiet=True,
            )
            return ""
        self._failing.discard((tag, verb))
        return output
