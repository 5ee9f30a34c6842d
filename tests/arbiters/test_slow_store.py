"""Tests that an arbiter waits for a slow store, and does not wait for a request that was lost."""

import asyncio
from typing import Any

import pytest

from agent.arbiters.conditional import ConditionalArbiter
from agent.arbiters.contract import ArbiterUnavailableError, Version, WriteConflictError
from agent.arbiters.dynamodb import digest
from agent.arbiters.store import VersionMismatchError
from tests.arbiters.records import HIERARCHY, record

TIMEOUT_S, SLOW_S, MAX_TIMEOUT_S = 0.03, 0.1, 60.0


class SlowStore:
    """A store of one document that delays each request by the next of `delays_s`, or else by `SLOW_S`."""

    def __init__(self, *delays_s: float) -> None:
        self.delays_s, self.writes = list(delays_s), 0
        self.stored: tuple[bytes, Version] | None = None

    async def get(self, _name: str) -> tuple[bytes, Version] | None:
        await self._delay()
        return self.stored

    async def put(self, _name: str, content: bytes, expected: Version | None) -> Version:
        self.writes += 1
        await self._delay()
        if expected != (self.stored and self.stored[1]):
            raise VersionMismatchError
        self.stored = content, digest(content)
        return self.stored[1]

    async def _delay(self) -> None:
        await asyncio.sleep(self.delays_s.pop(0) if self.delays_s else SLOW_S)


def open_arbiter(store: Any, max_timeout_s: float) -> ConditionalArbiter:
    return ConditionalArbiter(store, timeout_s=TIMEOUT_S, max_timeout_s=max_timeout_s)


def test_slow_store_accepts_write_read_and_conflict_at_first_attempt() -> None:
    async def scene() -> None:
        arbiter, first = open_arbiter(SlowStore(), MAX_TIMEOUT_S), record()
        version = await arbiter.write(HIERARCHY, first, None)
        assert await arbiter.read(HIERARCHY) == (first, version)
        with pytest.raises(WriteConflictError):
            await arbiter.write(HIERARCHY, record(), None)

    asyncio.run(scene())


def test_lost_read_is_answered_by_second_read() -> None:
    assert asyncio.run(open_arbiter(SlowStore(600, 0), 2.0).read(HIERARCHY)) is None


def test_lost_write_is_reported_by_read_back_and_not_sent_again() -> None:
    store = SlowStore(600, 0)
    with pytest.raises(ArbiterUnavailableError, match="has not been applied"):
        asyncio.run(open_arbiter(store, 2.0).write(HIERARCHY, record(), None))
    assert store.writes == 1
