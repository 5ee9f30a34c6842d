"""An event loop with a virtual clock, which jumps to the next timer instead of sleeping."""

import asyncio
import selectors
from typing import Any


class VirtualTime(selectors.DefaultSelector):
    """A selector that advances a virtual clock by the timeout instead of blocking."""

    def __init__(self, now_s: float = 0.0) -> None:
        super().__init__()
        self.now_s = now_s

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "deadlock: no task is runnable and no timer is pending"
        self.now_s += max(0.0, timeout)
        return super().select(0)

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return an event loop that uses this clock. Pass this method as `loop_factory` to
        `asyncio.Runner`.
        """
        loop = asyncio.SelectorEventLoop(self)
        loop.time = lambda: self.now_s  # type: ignore[method-assign]
        return loop
