"""Lets the mounts of one filesystem share their write probes, each of which runs several programs.

Invariants:
- A check skips its probe only if another mount of the filesystem has passed one since its previous check.
  The filesystem is therefore still probed in every interval.
- A mount whose probe has failed or timed out skips none until one passes.
"""

import math
import time
from collections.abc import Awaitable, Callable

from recovery_kits.contract import Check

OWN_PROBE_INTERVAL_S = 60.0  # A directory can have a fault of its own, such as an exhausted quota.

# For each device number, the time at which the latest probe has passed, and the mount that has run it.
_latest = dict[str, tuple[float, object]]()


class SharedProbe:
    """The history of one mount's probes."""

    def __init__(self) -> None:
        self._checked_at_s = -math.inf
        self._passed_at_s = -math.inf

    async def run(self, device: str, probe: Callable[[], Awaitable[Check]], *, may_skip: bool) -> Check:
        """Return the result of `probe`, or with `may_skip` a pass that another mount has just proved."""
        previous_s = self._checked_at_s
        self._checked_at_s = time.monotonic()
        written_at_s, writer = _latest.get(device, (-math.inf, self))
        is_due = self._checked_at_s - self._passed_at_s >= OWN_PROBE_INTERVAL_S
        if may_skip and not is_due and writer is not self and written_at_s > previous_s:
            return Check.ok()
        check = None
        try:
            check = await probe()
        finally:
            if check == Check.ok():
                self._passed_at_s = time.monotonic()
                _latest[device] = (self._passed_at_s, self)
            else:
                self._passed_at_s = -math.inf
                _latest.pop(device, None)
        return check
