"""Selects the connections for each round of tickles, so that a long list is repeated only when that helps.

A client that still has its connection answers a tickle, and this host's kernel replies with a reset. If the
host sends hardly any resets, the clients have either been reset already, or cannot reach it yet. A sample is
then enough to notice when they can.

Invariants:
- A list of up to `SAMPLE_SIZE` connections is tickled completely in every round.
- Every connection is tickled in the first round, and in each round that follows an answered one.
- Resets that have other causes, and an unreadable counter, can only lead to more tickles.
"""

from collections.abc import Collection
from itertools import chain, islice

from recovery_kits.linux.connections import Connection

SAMPLE_SIZE = 750
MIN_ANSWERED_SHARE = 0.01  # A round counts as answered if the host has sent this many resets per connection.


class TickleRounds:
    """The state of the latest round. `resets` is the number that this host has sent, or None if unknown."""

    def __init__(self) -> None:
        self.was_sample = False
        self._size = 0
        self._resets: int | None = None
        self._next_sample = 0  # The samples take turns, which also repeats a reset that was lost.

    def is_answered(self, resets: int | None) -> bool:
        """Return whether clients may have answered since the latest round."""
        if resets is None or self._resets is None:
            return True
        return resets - self._resets >= MIN_ANSWERED_SHARE * self._size

    def select(
        self, stranded: Collection[Connection], resets: int | None, *, is_last: bool
    ) -> list[Connection]:
        """Start a round, and return its connections. The last round includes all of them."""
        self.was_sample = len(stranded) > SAMPLE_SIZE and not is_last and not self.is_answered(resets)
        if self.was_sample:
            start = self._next_sample % len(stranded)
            self._next_sample = start + SAMPLE_SIZE
            selected = list(islice(chain(stranded, stranded), start, self._next_sample))
        else:
            selected = list(stranded)
        self._size = len(selected)
        self._resets = resets
        return selected
