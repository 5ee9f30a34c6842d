"""An event loop in which nobody waits: its clock goes on to what comes next."""

from __future__ import annotations

import asyncio
import selectors
from typing import Any


class VirtualTime(selectors.DefaultSelector):
    """The clock, and the selector of its loop."""

    def __init__(self, now_s: float = 0.0) -> None:
        super().__init__()
        self.now_s = now_s

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "nothing would ever happen again"
        self.now_s += max(0.0, timeout)
        return super().select(0)

    def loop(self) -> asyncio.AbstractEventLoop:
        """For `asyncio.Runner`."""
        loop = asyncio.SelectorEventLoop(self)
        loop.time = lambda: self.now_s  # type: ignore[method-assign]
        return loop
