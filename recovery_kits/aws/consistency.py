"""A change in AWS counts once AWS has accepted it, or shows it; what it shows may be old for minutes.

Keeps:
- a change whose answer was lost may have been applied: what is seen to be as wanted is success, and a failure
  is only what AWS refused and doesn't show either;
- what was accepted is done, whether or not it shows yet: the resource is in service, watched and reported;
- for as long as AWS may answer from before the change, a look that finds something else proves nothing, also
  after one that found it.
Source: "Eventual consistency in the Amazon EC2 API", EC2 developer guide.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from agent.aws import AwsError, AwsFault
from recovery_kits.aws.retry import patiently
from recovery_kits.contract import Check, Kit, KitError, NotShownYet, Unanswered, WorksInPart

WAITS_S = (0.0, 0.3, 0.6)  # before each look after a change: mostly it shows at once
SHOWS_WITHIN_S = 300.0  # so long the guide has callers look again


class Settling:
    """What the kit of one resource has changed, and how its looks at AWS are to be taken since."""

    def __init__(self, kit: Kit[Any]) -> None:
        self._kit = kit
        self._until_s = -math.inf

    @property
    def under_way(self) -> bool:
        """Whether AWS may still answer from before the last change."""
        return time.monotonic() < self._until_s

    def changed(self) -> None:
        """AWS has accepted a change, or shows it."""
        self._until_s = time.monotonic() + SHOWS_WITHIN_S

    def check(self, why_not: str | None, *, everywhere: bool = False) -> Check:
        """What a look at AWS means that found this wrong; None: nothing."""
        if why_not is None:
            return Check.ok()
        if self.under_way and not everywhere:
            return Check.not_shown(f"AWS accepted the change, but doesn't show it: {why_not}")
        return Check.failed(why_not, everywhere=everywhere)

    async def settle(
        self,
        action: str,
        change: Callable[[], Awaitable[object]],
        why_not: Callable[[], Awaitable[str | None]],  # asks AWS what is wrong; None: all is as wanted
    ) -> None:
        """Make the change and see it.

        Raises KitError where AWS refused it; Unanswered where nobody could tell and where this node may not
        act any more; NotShownYet where it was accepted and can't be seen.
        """
        kit, failure = self._kit, await _error_of(change)
        if failure is None:
            await self.see(action, why_not)
            return
        seen = failure.kind is not AwsFault.NO_AUTHORITY and not await _look(
            why_not, WAITS_S if failure.maybe_applied else WAITS_S[:1]
        )
        if not seen:
            raise (kit.unanswered if failure.unanswered else kit.error)(action, str(failure)) from failure
        self.changed()

    async def see(self, action: str, why_not: Callable[[], Awaitable[str | None]]) -> None:
        """Look for what AWS has just accepted; raises NotShownYet."""
        self.changed()
        if why := await _look(why_not, WAITS_S):
            raise not_shown(self._kit, action, why)


def not_shown(kit: Kit[Any], action: str, why: str) -> NotShownYet:
    """What the action raises where AWS accepted everything and a look finds this wrong."""
    return NotShownYet(kit.tools.tag, action, f"AWS accepted the change, but doesn't show it yet: {why}")


def worst(kit: Kit[Any], action: str, failures: Sequence[KitError]) -> KitError:
    """Several steps' failures as one: it failed if a step did, else nobody knows if nobody knows of one."""
    if len(failures) == 1:
        return failures[0]
    reasons = "; ".join(each.reason for each in failures)
    if all(isinstance(each, WorksInPart) for each in failures):
        return WorksInPart(kit.tools.tag, action, reasons)
    unsure = all(isinstance(each, WorksInPart | Unanswered) for each in failures)
    return (kit.unanswered if unsure else kit.error)(action, reasons)


async def _error_of(change: Callable[[], Awaitable[object]]) -> AwsError | None:
    try:
        await patiently(change)
    except AwsError as error:
        return error
    return None


async def _look(why_not: Callable[[], Awaitable[str | None]], waits_s: Sequence[float]) -> str | None:
    why: str | None = None
    for wait_s in waits_s:
        await asyncio.sleep(wait_s)
        try:
            why = await patiently(why_not)
        except AwsError as error:
            return f"it can't be read back: {error}"
        if why is None:
            break
    return why
