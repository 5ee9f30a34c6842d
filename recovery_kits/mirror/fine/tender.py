"""Keeps the hot pages of a running array as the policy chooses them."""

import asyncio
import math
import time
from collections.abc import Callable

from recovery_kits.mirror.fine.array import FineArray, working_legs
from recovery_kits.mirror.fine.policy import WINDOW_POLLS, HotPagePolicy
from recovery_kits.mirror.fine.table import PAGE
from recovery_kits.mirror.md.bitmap import is_same_epoch
from recovery_kits.mirror.md.geometry import FINE_END
from recovery_kits.mirror.md.sysfs import ArrayState, kernel_name

_DEFAULT_DELAY_S = 5  # md's delay before it clears a bit
_RETRY_DELAY_S = 10.0


class PageTender:
    """The source's background task that moves bitmap pages to RAM and back."""

    def __init__(self, array: FineArray, max_pages: int | None, log: Callable[[str], None]) -> None:
        self._array, self._max_pages, self._log = array, max_pages, log
        self._policy: HotPagePolicy | None = None
        self._geometry = (0, 0)  # the position and the chunk size of the bitmap that the policy is for
        self._header = b""  # the header that the legs' disks have while its page is hot
        self._counted_at = -math.inf
        self.hot_bytes = 0  # the amount of data that the hot pages cover
        self.problem = ""  # the reason why the last change has failed

    async def run(self, read_state: Callable[[], ArrayState | None]) -> None:
        """Poll the wrappers until cancelled. The policy's window is md's delay before it clears a bit."""
        while True:
            state = read_state()
            interval_s = ((state and state.clear_delay_s) or _DEFAULT_DELAY_S) / WINDOW_POLLS
            await asyncio.sleep(interval_s)
            if state is None or not state.is_wrapped:
                continue
            try:
                await self._array.wrappers.resume_abandoned()
                async with self._array.placement_lock:
                    await self._poll(interval_s)
            except OSError as error:
                if str(error) != self.problem:
                    self._log(f"cannot move the bitmap's pages between the disks and RAM: {error}")
                self.problem = str(error)
                await asyncio.sleep(_RETRY_DELAY_S)
            else:
                self.problem = ""

    async def _poll(self, interval_s: float) -> None:
        if (state := await self._array.state()) is None:
            return
        wrappers, local = self._array.wrappers, kernel_name(self._array.disk)
        writes, span_bytes = await wrappers.count_writes(local), state.chunk_bytes * PAGE * 8
        # A late poll must not look like a heavy load.
        previous, self._counted_at = self._counted_at, time.monotonic()
        weight = min(interval_s / (self._counted_at - previous), 1.0)
        pages = range(state.bitmap_at_bytes // PAGE, FINE_END // PAGE) if state.is_fine else range(0)
        if self._policy is None or self._geometry != (state.bitmap_at_bytes, state.chunk_bytes):
            adopted = (await wrappers.read_placement(local)).hot.intersection(pages)
            self._policy = HotPagePolicy(span_bytes or PAGE, self._max_pages, adopted)
            self._geometry = state.bitmap_at_bytes, state.chunk_bytes
        hot = self._policy.update({page: round(writes[page] * weight) for page in pages if writes[page]})
        legs = working_legs(state)
        try:
            await self._place(legs, hot, is_header_hot=bool(pages) and pages[0] in hot)
        except OSError:
            if (after := await self._array.state()) and working_legs(after) == legs:
                raise
            return  # A leg has failed or left, which its controller reports.
        self.hot_bytes = min(len(hot) * span_bytes, state.size_bytes)

    async def _place(self, legs: list[str], hot: frozenset[int], *, is_header_hot: bool) -> None:
        wrappers = self._array.wrappers
        changing = [leg for leg in legs if (await wrappers.read_placement(leg)).hot != hot]
        if changing or is_header_hot:
            header = await self._array.read_header()
            is_outdated = is_header_hot and not is_same_epoch(header.content, self._header)
            for leg in legs if is_outdated else changing:
                await wrappers.place(leg, hot, header, refresh=is_outdated)
            if is_outdated or not is_header_hot:
                self._header = header.content if is_header_hot else b""
