"""Who may sign in by a password.

Keeps: after MOST_FAILURES in a minute an address waits, whichever names it tries, also at the same time; a
name that there isn't costs the time of one that there is; few tries are worked on at once, beside the loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Sequence

import msgspec

from agent.api.reports import ConsoleUser
from agent.api.transport import passwords
from agent.api.transport.responses import HttpError

MOST_FAILURES, WITHIN_S = 5, 60.0
AT_ONCE = 2
LONGEST_PASSWORD = 1_024


class Credentials(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a sign-in."""

    user: str
    password: str


class LoginLimiter:
    """Of one console."""

    def __init__(self) -> None:
        self._failures = defaultdict[str, deque[float]](lambda: deque(maxlen=MOST_FAILURES))
        self._places = asyncio.Semaphore(AT_ONCE)

    async def admit(self, given: Credentials, users: Sequence[ConsoleUser], address: str) -> ConsoleUser:
        """The user; raises HttpError for anybody else."""
        self._forget()
        if len(self._failures.get(address, ())) == MOST_FAILURES:
            raise HttpError(429, f"{MOST_FAILURES} failures within a minute", "wait a minute")
        user = next((each for each in users if each.name == given.user), None)
        known = user.password if user is not None else passwords.NOBODYS
        self._failures[address].append(time.monotonic())
        async with self._places:
            fits = await asyncio.to_thread(passwords.fits, given.password[:LONGEST_PASSWORD], known)
        if user is None or not fits:
            raise HttpError(401, "no user has this name and password", "kage console, on a node, helps")
        self._failures[address].pop()  # it was none
        return user

    def _forget(self) -> None:
        """Those that are over."""
        since = time.monotonic() - WITHIN_S
        for address, failed in list(self._failures.items()):
            while failed and failed[0] < since:
                failed.popleft()
            if not failed:
                del self._failures[address]
