"""Chooses the hot pages from the number of times that md writes each bitmap page. This module is pure.

A crash of the source costs a resync of everything that the hot pages cover, so a page is hot only under a
load that needs it. The rates below assume one poll per second.
"""

from collections import Counter, deque
from collections.abc import Mapping

WINDOW_POLLS = 5
_BUSY_WRITES = 10 * WINDOW_POLLS  # At this rate, waiting for one page costs a single writer about 2 %.
# Above this rate, the writes to the other pages delay each other. It exceeds what a single writer reaches
# with a latency of 2 ms, and is below the limit of a single submitter with a deep queue.
_HEAVY_WRITES = 300 * WINDOW_POLLS
_BUSY_BYTES, _MIN_BUSY_PAGES = 64 << 30, 4  # the most that is hot without a heavy load
_IDLE_POLLS, _COOLING_POLLS = 60, 30  # Each change pauses the legs, so pages cool late and together.


class HotPagePolicy:
    """The choice of hot pages for one bitmap."""

    def __init__(self, page_span_bytes: int, max_pages: int | None, hot: frozenset[int]) -> None:
        """Start with the pages `hot`. `page_span_bytes` is the amount of data that one page covers."""
        self._max_pages, self._max_busy = max_pages, max(_BUSY_BYTES // page_span_bytes, _MIN_BUSY_PAGES)
        self._window = deque[Mapping[int, int]](maxlen=WINDOW_POLLS)
        self._polls = 0
        self._needed_at = dict.fromkeys(sorted(hot)[:max_pages], 0)  # the last poll that needed each hot page

    def update(self, writes: Mapping[int, int]) -> frozenset[int]:
        """Take the number of writes to each page since the last poll, and return the hot pages."""
        self._polls += 1
        self._window.append(writes)
        counts = sum(map(Counter, self._window), Counter[int]())
        ranked = [page for page, _ in counts.most_common()]
        needed = [page for page in ranked[: self._max_busy] if counts[page] >= _BUSY_WRITES]
        limit = self._max_busy
        if counts.total() - sum(counts[page] for page in needed) >= _HEAVY_WRITES:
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
