"""Password authentication for the web console, with rate limiting per client address.

Invariants:
- After `MAX_FAILURES` failed attempts within a minute, an address is blocked, whichever user names it tries.
  Concurrent attempts count too.
- Rejecting an unknown user takes as long as rejecting a wrong password, so timing does not reveal user names.
- At most `MAX_CONCURRENT_CHECKS` passwords are hashed at a time, in worker threads.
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
    """The JSON body of a password sign-in request."""

    user: str
    password: str


class LoginLimiter:
    """Verifies passwords for one web console, and blocks client addresses that fail too often."""

    def __init__(self) -> None:
        self._failures = defaultdict[str, deque[float]](lambda: deque(maxlen=MOST_FAILURES))
        self._places = asyncio.Semaphore(AT_ONCE)

    async def admit(self, given: Credentials, users: Sequence[ConsoleUser], address: str) -> ConsoleUser:
        """Verify the credentials from the client at `address`, and return the matching user.

        Raise HttpError with status 401 if they are wrong, or 429 if the address has failed too often.
        """
        self._forget()
        if len(self._failures.get(address, ())) == MOST_FAILURES:
            raise HttpError(
                429,
                f"too many failed sign-in attempts from this address ({MOST_FAILURES} within a minute)",
                "wait a minute and try again",
            )
        user = next((candidate for candidate in users if candidate.name == given.user), None)
        password_hash = user.password if user is not None else passwords.NOBODYS
        self._failures[address].append(time.monotonic())
        async with self._places:
            matches = await asyncio.to_thread(
                passwords.fits, given.password[:LONGEST_PASSWORD], password_hash
            )
        if user is None or not matches:
            raise HttpError(
                401,
                "incorrect user name or password",
                "to sign in without a password, run `kage console` on a node",
            )
        self._failures[address].pop()  # The attempt was counted as a failure in advance, but it succeeded.
        return user

    def _forget(self) -> None:
        """Discard the failed attempts that are older than the rate-limiting window."""
        cutoff = time.monotonic() - WITHIN_S
        for address, failure_times in list(self._failures.items()):
            while failure_times and failure_times[0] < cutoff:
                failure_times.popleft()
            if not failure_times:
                del self._failures[address]
