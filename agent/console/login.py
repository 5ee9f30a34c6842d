"""Password authentication for the web console, with rate limiting per client address.

Invariants:
- After `MAX_FAILURES` failed attempts within a minute, an address is blocked, whichever user names it tries.
  Concurrent attempts count too.
- Rejecting an unknown user takes as long as rejecting a wrong password, so timing does not reveal user names.
- At most `MAX_CONCURRENT_CHECKS` passwords are hashed at a time, in worker threads.
"""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Sequence

import msgspec

from agent.api.reports import ConsoleUser
from agent.api.transport import passwords
from agent.api.transport.responses import HttpError
from agent.core.text.phrases import message

MAX_FAILURES, FAILURE_WINDOW_S = 5, 60.0
MAX_CONCURRENT_CHECKS = 2
MAX_PASSWORD_LENGTH = 1_024


class Credentials(msgspec.Struct, forbid_unknown_fields=True):
    """The JSON body of a password sign-in request."""

    user: str
    password: str


class LoginLimiter:
    """Verifies passwords for one web console, and blocks client addresses that fail too often."""

    def __init__(self) -> None:
        self._failures = defaultdict[str, deque[float]](lambda: deque(maxlen=MAX_FAILURES))
        self._hash_slots = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)

    async def authenticate(
        self, credentials: Credentials, users: Sequence[ConsoleUser], address: str
    ) -> ConsoleUser:
        """Verify the credentials from the client at `address`, and return the matching user.

        Raise HttpError with status 401 if they are wrong, or 429 if the address has failed too often.
        """
        self._expire_failures()
        if len(self._failures.get(address, ())) == MAX_FAILURES:
            raise HttpError(
                429, message("sign-in-blocked", number=MAX_FAILURES), message("sign-in-blocked-hint")
            )
        user = next((candidate for candidate in users if candidate.name == credentials.user), None)
        password_hash = user.password if user is not None else passwords.DUMMY_HASH
        self._failures[address].append(time.monotonic())
        async with self._hash_slots:
            matches = await asyncio.to_thread(
                passwords.verify_password, credentials.password[:MAX_PASSWORD_LENGTH], password_hash
            )
        if user is None or not matches:
            raise HttpError(401, message("sign-in-wrong"), message("sign-in-wrong-hint"))
        self._failures[address].pop()  # The attempt was counted as a failure in advance, but it succeeded.
        return user

    def _expire_failures(self) -> None:
        """Discard the failed attempts that are older than the rate-limiting window."""
        cutoff = time.monotonic() - FAILURE_WINDOW_S
        for address, failure_times in list(self._failures.items()):
            while failure_times and failure_times[0] < cutoff:
                failure_times.popleft()
            if not failure_times:
                del self._failures[address]
