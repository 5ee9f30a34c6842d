"""Replacement of the cluster's arbiter with a single `kage config apply`, by joint consensus.

Invariants:
- Nodes consult both the former and the new arbiter until every node uses the new one
  (`agent.core.authority.joint_arbiter`).
- The new arbiter is validated on every node before any node uses it.
- The configuration itself records that a migration is in progress, so the migration completes even if agents
  are killed during it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress

from agent.arbiters.factory import open_arbiter
from agent.config.edit import with_former_arbiter, without_former_arbiter
from agent.config.model import Config
from agent.config.resolve.membership import arbiter_identity
from agent.config.schema.arbiter import ArbiterParameters
from agent.config.toml.editor import ConfigEditError
from agent.core.effects import Kind
from agent.core.ids import NodeId
from agent.core.text.phrases import message
from agent.reconfig.arbiter_admission import find_foreign_records
from agent.reconfig.validation import ChangeValidator, ConfigRejectedError
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result, rejection_of

WARN_AFTER_S = 60.0  # A warning is emitted if removing the former arbiter keeps failing for this long.
VALIDATE_TIMEOUT_S = (
    7.0  # the timeout for validating a new arbiter; shorter than the RPC timeout of that phase
)
VALIDATE_ATTEMPTS, VALIDATE_RETRY_S = 3, 1.0  # All attempts together also fit into that RPC timeout.


class ArbiterMigration:
    """Adds the former arbiter to a configuration that replaces it, and removes it after the migration."""

    def __init__(
        self, context: ServiceContext, validator: ChangeValidator, apply: Callable[[str], Awaitable[Result]]
    ) -> None:
        """Initialize the migration. `apply` applies a configuration text to all nodes."""
        self._context, self._validator, self._apply = context, validator, apply
        self._ready_since_s: float | None = (
            None  # the time at which the migration was first ready to complete
        )

    async def add_former_arbiter(self, text: str, name: str) -> str:
        """Return `text` with the active arbiter added as the former arbiter, if `text` replaces it.

        Otherwise return `text` unchanged. Raise ConfigEditError if the text cannot be edited.
        """
        before = self._context.config
        try:
            cluster = (await self._validator.read(text, name)).cluster
        except ConfigRejectedError:  # The validation phase reports the error.
            return text
        active_arbiters = before.cluster.arbiters
        if (
            not active_arbiters
            or not cluster.arbiters
            or not set(active_arbiters).isdisjoint(cluster.arbiters)
        ):
            return text
        return await asyncio.to_thread(with_former_arbiter, text, before.text, before.aws.region)

    async def advance(self, matches: Mapping[NodeId, bool], at_s: float) -> None:
        """Remove the former arbiter from the configuration once every node has the transitional one.

        Only the first configured node does this. `matches` maps each reachable peer to whether its
        configuration equals this node's.
        """
        config = self._context.config
        first, *others = config.cluster.nodes
        if config.former_arbiter is None:
            self._ready_since_s = None
            self._context.conditions.clear(Kind.CONFIG_REFUSED, "arbiter migration")
        elif first == self._context.me and all(map(matches.get, others)):
            self._ready_since_s = at_s if self._ready_since_s is None else self._ready_since_s
            try:
                text = await asyncio.to_thread(without_former_arbiter, config.text)
                if self._context.config.text != config.text:
                    return  # Applying `text` would undo a change that was made in the meantime.
                result = await self._apply(text)
            except ConfigEditError as error:
                result = Result.rejected(str(error))
            if not result.accepted and at_s - self._ready_since_s > WARN_AFTER_S:
                warning = message("old-arbiter", why=result.message)
                self._context.conditions.set(Kind.CONFIG_REFUSED, "arbiter migration", warning)


async def check_new_arbiters(before: Config, after: Config) -> Rejection | None:
    """Check that this node can use each arbiter that `after` adds."""
    new = [
        arbiter
        for arbiter in after.arbiters
        if arbiter_identity(arbiter, after.aws.region) not in before.cluster.arbiters
    ]
    return next(filter(None, [await _check_arbiter(arbiter, after) for arbiter in new]), None)


async def _check_arbiter(arbiter: ArbiterParameters, config: Config) -> Rejection | None:
    client = open_arbiter(
        arbiter,
        config.cluster.name,
        region=config.aws.region,
        dead_after_ms=config.cluster.heartbeat.dead_after_ms,
    )
    with closing(client):
        findings = None
        for attempt in range(VALIDATE_ATTEMPTS):
            await asyncio.sleep(VALIDATE_RETRY_S if attempt else 0)
            with suppress(TimeoutError):
                async with asyncio.timeout(VALIDATE_TIMEOUT_S):
                    findings = await client.validate() or await find_foreign_records(client, config)
                if all(finding.certain for finding in findings):
                    break
    if findings is None:
        return Rejection(message("new-arbiter-timed-out", seconds=f"{VALIDATE_TIMEOUT_S:g}"))
    return rejection_of(
        *(
            message("new-arbiter-unusable", problem=finding.problem, remedy=finding.remedy)
            for finding in findings
        )
    )
