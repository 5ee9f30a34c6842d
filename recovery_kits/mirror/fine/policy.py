"""Chooses the hot pages from the number of times that md writes each bitmap page. This module is pure.

A crash of the source costs a resync of everything that the hot pages cover, so a page is hot only under a
load that needs it. The rates below assume one poll per second.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping

WINDOW_POLLS = 5
_BUSY_WRITES = 10 * WINDOW_POLLS  # At this rate, waiting for one page costs a single writer about 2 %.
# Above this rate, the writes to the other pages delay each other. It exceeds what a single writer reaches
# with a latency of 2 ms, and is below the limit of a single submitter with a deep queue.
_HEAVY_RATE = 300
# The mean over this many polls must reach the rate too, so that a short burst does not make every page hot.
# Each poll beyond the window can delay a database's checkpoint by 0.6 s.
_SUSTAINED_POLLS = 8
_BUSY_BYTES, _MIN_BUSY_PAGES = 64 << 30, 4  # the most that is hot without a heavy load
_IDLE_POLLS, _COOLING_POLLS = 60, 30  # Each change pauses the legs, so pages cool late and together.


class HotPagePolicy:
    """The choice of hot pages for one bitmap."""

    def __init__(self, page_span_bytes: int, max_pages: int | None, hot: frozenset[int]) -> None:
        """Start with the pages `hot`. `page_span_bytes` is the amount of data that one page covers."""
        self._max_pages, self._max_busy = max_pages, max(_BUSY_BYTES // page_span_bytes, _MIN_BUSY_PAGES)
        self._window = deque[Mapping[int, int]](maxlen=_SUSTAINED_POLLS)
        self._polls = 0
        self._needed_at = dict.fromkeys(sorted(hot)[:max_pages], 0)  # the last poll that needed each hot page

    def update(self, writes: Mapping[int, int]) -> frozenset[int]:
        """Take the number of writes to each page since the last poll, and return the hot pages."""
        self._polls += 1
        self._window.append(writes)
        counts = self._count_writes(WINDOW_POLLS)
        ranked = [page for page, _ in counts.most_common()]
        needed = [page for page in ranked[: self._max_busy] if counts[page] >= _BUSY_WRITES]
        limit = self._max_busy
        if all(self._is_heavy(polls, needed) for polls in (WINDOW_POLLS, _SUSTAINED_POLLS)):
            needed, limit = ranked, len(ranked) + len(self._needed_at)
        if self._polls % _COOLING_POLLS == 0:
            self._needed_at = {
                page: at for page, at in self._needed_at.items() if self._polls - at < _IDLE_POLLS
            }
        limit = limit if self._max_pages is None else min(limit, self._max_pages)
        for page in needed[:limit]:
            if page in self._needed_at or len(self._needed_at) < limit:
                self._needed_at[page] = self._polls
        return frozenset(self._needed_at)

    def _count_writes(self, polls: int) -> Counter[int]:
        return sum(map(Counter, list(self._window)[-polls:]), Counter[int]())

    def _is_heavy(self, polls: int, busy: list[int]) -> bool:
        """Return whether the pages other than `busy` have had a heavy load during the last `polls` polls."""
        counts = self._count_writes(polls)
        return counts.total() - sum(counts[page] for page in busy) >= _HEAVY_RATE * polls
