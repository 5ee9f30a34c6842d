"""Refreshes an AWS session's credentials and instance identity in the background, so that calls need not
wait.

Every `POLL_INTERVAL_S`, the task checks whether credentials are due for a refresh, and whether a network
interface has been added or removed since the instance identity was read. These checks use only memory and the
kernel. IMDS or STS is contacted only if a refresh is needed. The task also starts DNS look-ups when due.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from agent.aws.errors import AwsError

POLL_INTERVAL_S = 10.0
IDENTITY_REREADS = (
    5  # the number of IMDS reads after an interface change, because IMDS may lag behind the kernel
)

_log = logging.getLogger(__name__)


class SessionRefresher:
    """The background refresh task of one AWS session. A failed refresh is logged once and retried."""

    def __init__(
        self,
        renewals: Callable[[], dict[str, Callable[[], Awaitable[object]]]],
        links_changed: Callable[[], bool],
        refresh: Callable[[], Awaitable[object]],
        refresh_addresses: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the refresher.

        `renewals` returns a refresh function for each set of credentials that is due, keyed by the name of
        the identity. `refresh` rereads the instance identity after `links_changed` has returned true.
        """
        self._renewals, self._links_changed, self._refresh = renewals, links_changed, refresh
        self._refresh_addresses = refresh_addresses
        self._rereads_left = 0
        self._logged_failures = set[str]()

    async def run(self) -> None:
        """Call `poll` every `POLL_INTERVAL_S` until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.poll()

    async def poll(self) -> None:
        """Refresh the credentials that are due, and reread the instance identity after an interface
        change.
        """
        self._refresh_addresses()
        for identity, renew in self._renewals().items():
            await self._try(
                f"cannot renew the AWS credentials of {identity}; the current "
                "credentials remain valid until they expire",
                renew,
            )
        if self._links_changed():
            self._rereads_left = IDENTITY_REREADS
        if self._rereads_left:
            self._rereads_left -= 1
            await self._try(
                "cannot reread the instance metadata after a network interface changed", self._refresh
            )

    async def _try(self, failure_message: str, work: Callable[[], Awaitable[object]]) -> None:
        try:
            await work()
        except AwsError as error:
            if failure_message not in self._logged_failures:
                self._logged_failures.add(failure_message)
                _log.warning("%s: %s", failure_message, error)
        else:
            self._logged_failures.discard(failure_message)
