"""Applies and verifies AWS changes under eventual consistency, where reads can be stale for minutes.

Invariants:
- A change whose response was lost may still have been applied. If a read shows the desired state, the action
  succeeds. It fails only if AWS rejected the change and the desired state is not visible either.
- An accepted change counts as applied even if it is not visible yet. The resource is then in service and
  monitored, and an alarm is raised.
- For `CONSISTENCY_WINDOW_S` after a change, a read that shows another state is inconclusive, even if an
  earlier read showed the desired state. In that case, another writer is the likelier cause, and is named.

Source: "Eventual consistency in the Amazon EC2 API" in the EC2 developer guide.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from agent.aws import AwsError, AwsFault
from recovery_kits.aws.account_kit import AccountError, AccountKit
from recovery_kits.aws.errors import to_kit_error
from recovery_kits.aws.retry import with_retries
from recovery_kits.contract import Check, Kit, KitError, NotShownYet, Unanswered, WorksInPart

VERIFY_DELAYS_S = (
    0.0,
    0.3,
    0.6,
)  # The delay before each read after a change. Most changes are visible at once.
CONSISTENCY_WINDOW_S = 300.0  # The EC2 developer guide advises retrying reads for this long.


class ChangeTracker:
    """Tracks a resource's latest AWS change, so that a stale read is not mistaken for a failure."""

    def __init__(self, kit: Kit[Any]) -> None:
        self._kit = kit
        self._stale_until_s = -math.inf
        self._was_shown = False  # Whether a read has shown the desired state since the latest change.

    @property
    def may_be_stale(self) -> bool:
        """Return whether AWS may still return the state from before the latest change."""
        return time.monotonic() < self._stale_until_s

    def record_change(self, *, is_shown: bool = False) -> None:
        """Record that AWS has accepted a change or shows it, which starts a new consistency window."""
        self._was_shown = is_shown
        self._stale_until_s = time.monotonic() + CONSISTENCY_WINDOW_S

    def check(self, mismatch: str | None, *, everywhere: bool = False) -> Check:
        """Convert the result of reading the AWS state into a `Check`. `mismatch` is None if the state is as
        desired.

        A mismatch is inconclusive during the consistency window, unless `everywhere` says that it affects
        every node. Otherwise it is a failure.
        """
        if mismatch is None:
            self._was_shown = True
            return Check.ok()
        is_setting = isinstance(self._kit, AccountKit) and not everywhere
        if is_setting and self._was_shown:
            mismatch = f"another writer, such as Terraform, seems to have changed the setting: {mismatch}"
        elif self.may_be_stale and not everywhere:
            mismatch = f"AWS accepted the change, but its API still reports a different state: {mismatch}"
        if self.may_be_stale and not everywhere:
            return Check.not_shown(mismatch)
        if is_setting:
            return Check.drifted(mismatch)
        return Check.failed(mismatch, everywhere=everywhere)

    async def apply_and_verify(
        self,
        action: str,
        change: Callable[[], Awaitable[object]],
        find_mismatch: Callable[[], Awaitable[str | None]],  # Returns None if the state is as desired.
    ) -> None:
        """Apply `change` with retries, and verify it with `find_mismatch`, which reads the state from AWS.

        If the call fails but the desired state is visible, the change counts as applied. Raise KitError if
        AWS rejected the change. Raise Unanswered if the result is unknown or this node's authority has
        expired. Raise NotShownYet if AWS accepted the change but does not show it yet.
        """
        kit, failure = self._kit, await _try_change(change)
        if failure is None:
            await self.verify(action, find_mismatch)
            return
        visible = failure.kind is not AwsFault.NO_AUTHORITY and not await _poll_for_mismatch(
            find_mismatch, VERIFY_DELAYS_S if failure.maybe_applied else VERIFY_DELAYS_S[:1]
        )
        if not visible:
            raise to_kit_error(kit, action, failure) from failure
        self.record_change(is_shown=True)

    async def verify(self, action: str, find_mismatch: Callable[[], Awaitable[str | None]]) -> None:
        """Record a change that AWS has just accepted and poll briefly for it. Raise NotShownYet if it is not
        visible.
        """
        self.record_change()
        if mismatch := await _poll_for_mismatch(find_mismatch, VERIFY_DELAYS_S):
            raise not_shown_error(self._kit, action, mismatch)
        self._was_shown = True


def not_shown_error(kit: Kit[Any], action: str, mismatch: str) -> NotShownYet:
    """Return the error that an action raises if AWS accepted all changes but a read still shows
    `mismatch`.
    """
    return NotShownYet(
        kit.tools.tag,
        action,
        f"AWS accepted the change, but its API does not report the new state yet: {mismatch}",
    )


def combine_errors(kit: Kit[Any], action: str, failures: Sequence[KitError]) -> KitError:
    """Combine the errors of an action's steps into one error of the most severe type.

    A definite failure (KitError) outranks an unknown result (Unanswered), which outranks a partial success
    (WorksInPart).
    """
    if len(failures) == 1:
        return failures[0]
    reasons = "; ".join(failure.reason for failure in failures)
    if all(isinstance(failure, WorksInPart) for failure in failures):
        return WorksInPart(kit.tools.tag, action, reasons)
    definite = [failure for failure in failures if not isinstance(failure, WorksInPart | Unanswered)]
    if definite and all(isinstance(failure, AccountError) for failure in definite):
        return AccountError(kit.tools.tag, action, reasons)
    return (kit.error if definite else kit.unanswered)(action, reasons)


async def _try_change(change: Callable[[], Awaitable[object]]) -> AwsError | None:
    try:
        await with_retries(change)
    except AwsError as error:
        return error
    return None


async def _poll_for_mismatch(
    find_mismatch: Callable[[], Awaitable[str | None]], delays_s: Sequence[float]
) -> str | None:
    mismatch: str | None = None
    for wait_s in delays_s:
        await asyncio.sleep(wait_s)
        try:
            mismatch = await with_retries(find_mismatch)
        except AwsError as error:
            return f"cannot query AWS to verify the change: {error}"
        if mismatch is None:
            break
    return mismatch
