"""Another arbiter takes the place of the one before by one command.

Keeps: the one before is asked, too, until every node asks the new one (`agent.core.authority.joint_arbiter`);
the new one must work on every node before any asks it. The configuration itself says that the change is under
way, so it ends whichever agents are killed meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing

from agent.arbiters.factory import open_arbiter
from agent.config.edit import with_former_arbiter, without_former_arbiter
from agent.config.model import Config
from agent.config.resolve.membership import arbiter_mark
from agent.config.schema.arbiter import ArbiterParameters
from agent.config.toml.editor import ConfigEditError
from agent.core.effects import Kind, Severity
from agent.core.ids import NodeId
from agent.core.phrases import say
from agent.reconfig.validation import ChangeValidator, Refusal
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result, rejection_of

TELL_AFTER_S = 60.0
TRY_S = 7.0  # within what a node has for its answer


class ArbiterMigration:
    """Seen from one agent."""

    def __init__(
        self, context: ServiceContext, judge: ChangeValidator, apply: Callable[[str], Awaitable[Result]]
    ) -> None:
        """`apply`: to all nodes."""
        self._context, self._judge, self._apply = context, judge, apply
        self._since_s: float | None = None  # it could have ended
        self._told = ""

    async def with_former(self, text: str, name: str) -> str:
        """What to apply instead, where another arbiter votes by that text; raises ConfigEditError."""
        before = self._context.config
        try:
            cluster = (await self._judge.read(text, name)).cluster
        except Refusal:  # it will be told
            return text
        known = before.cluster.arbiters
        if not known or not cluster.arbiters or not set(known).isdisjoint(cluster.arbiters):
            return text
        return await asyncio.to_thread(with_former_arbiter, text, before.text, before.aws.region)

    async def go_on(self, same: Mapping[NodeId, bool], at_s: float) -> None:
        """Let the former arbiter go; `same`: which nodes are heard, and have this configuration."""
        config = self._context.config
        first, *others = config.cluster.nodes
        if config.former_arbiter is None:
            self._since_s, self._told = None, ""
        elif first == self._context.me and all(map(same.get, others)):
            self._since_s = at_s if self._since_s is None else self._since_s
            try:
                text = await asyncio.to_thread(without_former_arbiter, config.text)
                if self._context.config.text != config.text:
                    return  # applying `text` would undo the change that was made meanwhile
                result = await self._apply(text)
            except ConfigEditError as error:
                result = Result.rejected(str(error))
            if not result.accepted and at_s - self._since_s > TELL_AFTER_S and result.text != self._told:
                self._told = result.text
                self._context.emit(
                    Kind.CONFIG_REFUSED, Severity.WARNING, say("old-arbiter", why=result.message)
                )


async def check_new_arbiters(before: Config, after: Config) -> Rejection | None:
    """Check that this node can use each arbiter that `after` adds."""
    new = [
        each for each in after.arbiters if arbiter_mark(each, after.aws.region) not in before.cluster.arbiters
    ]
    return next(filter(None, [await _check_arbiter(each, after) for each in new]), None)


async def _check_arbiter(arbiter: ArbiterParameters, config: Config) -> Rejection | None:
    opened = open_arbiter(
        arbiter,
        config.cluster.name,
        region=config.aws.region,
        dead_after_ms=config.cluster.heartbeat.dead_after_ms,
    )
    with closing(opened):
        try:
            async with asyncio.timeout(TRY_S):
                findings = await opened.validate()
        except TimeoutError:
            return Rejection(say("new-arbiter-timed-out", seconds=f"{TRY_S:g}"))
    return rejection_of(
        *(say("new-arbiter-unusable", problem=each.problem, remedy=each.remedy) for each in findings)
    )
