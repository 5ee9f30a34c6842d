"""A scriptable fake recovery kit, and a harness that runs its actions through the executor."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, cast

from agent.core.effects import StartAction
from agent.core.enums import Action, Outcome
from agent.core.events import ActionFinished
from agent.core.ids import ActionId, HierarchyId, Instant, Tag
from agent.core.text.output import join_output
from agent.executor.actions import ActionRunner
from recovery_kits.contract import Check, Kit, Tools

TAG = Tag("ip-vip")
Behaviour = Callable[["FakeKit"], Awaitable[Any]]


@dataclass(frozen=True, kw_only=True)
class NoParameters:
    """An empty parameter set for the fake kit."""


class FakeKit(Kit[NoParameters]):
    """A kit that runs the test's `behave` function for every action, and records the names of the actions."""

    separates_output = True
    kind, summary, Parameters = "fake", "for tests", NoParameters

    def __init__(self, behave: Behaviour) -> None:
        super().__init__(NoParameters(), cast(Tools, None))
        self.behave, self.called, self.cancelled = behave, list[str](), 0

    async def restore(self) -> None:
        await self._do("restore")

    async def remove(self) -> None:
        await self._do("remove")

    async def force_remove(self) -> None:
        await self._do("force_remove")

    async def recover(self) -> None:
        await self._do("recover")

    async def quick_check(self) -> Check:
        return await self._do("quick_check")  # type: ignore[no-any-return]  # a broken kit may return anything

    async def _do(self, action: str) -> Any:
        self.called.append(action)
        try:
            return await self.behave(self)
        except asyncio.CancelledError:
            self.cancelled += 1
            raise


class ActionHarness:
    """An `ActionRunner` executor with one fake kit. It records the `ActionFinished` events of the
    executor.
    """

    def __init__(self, group: asyncio.TaskGroup, kit: FakeKit) -> None:
        self.kit, self.finished, self.at = kit, list[ActionFinished](), 0
        self.actions = ActionRunner(group, self._clock, self.finished.append)
        self.actions.use({TAG: kit})
        self._last_id = 0

    def start(
        self,
        action: Action = Action.RESTORE,
        timeout_ms: int = 20_000,
        tag: Tag = TAG,
        max_timeout_ms: int = 0,
    ) -> ActionId:
        self._last_id += 1
        effect = StartAction(
            ActionId(self._last_id), HierarchyId("app"), tag, action, timeout_ms, max_timeout_ms
        )
        self.actions.start(effect)
        return effect.id

    async def wait_result(self) -> tuple[Outcome, str]:
        """Wait until the only action has finished, and return its outcome and its detail with the output."""
        await self.actions.wait_until_idle()
        (event,) = self.finished
        self.finished.clear()
        return event.outcome, join_output(event.detail, event.output)

    def _clock(self) -> Instant:
        self.at += 1
        return Instant(self.at)


@asynccontextmanager
async def action_harness(behave: Behaviour) -> AsyncIterator[ActionHarness]:
    async with asyncio.TaskGroup() as group:
        harness = ActionHarness(group, FakeKit(behave))
        yield harness
        await harness.actions.wait_until_idle()
    assert not harness.finished, "the test did not check all ActionFinished events"
    assert not harness.actions._in_progress
    assert not harness.actions._latest
    assert not harness.actions._tasks


def raising(error: BaseException) -> Behaviour:
    async def behave(_kit: FakeKit) -> None:
        raise error

    return behave


def returning(result: Any) -> Behaviour:
    async def behave(_kit: FakeKit) -> Any:
        return result

    return behave


async def forever(_kit: FakeKit) -> None:
    await asyncio.Event().wait()
