"""A DNS cache that is refreshed in the background, so that a takeover does not wait for a name server.

Invariants:
- Only a caller that needs a name which has never been resolved waits, and only until its timeout.
- A failed look-up leaves the cached addresses in place.
- Each name has at most one look-up in progress. It runs in a daemon thread, so a dead name server neither
  occupies a thread pool nor delays the exit of the process.
"""

import asyncio
import ipaddress
import logging
import math
import socket
import threading
import time
from dataclasses import dataclass, field

from agent.system.threads import start_thread

REFRESH_INTERVAL_S = 30.0
MIN_REFRESH_INTERVAL_S = 1.0  # applies after a connection has failed
# AWS returns only some of an endpoint's addresses in each response, so earlier ones serve as fallbacks. They
# are dropped when the responses have omitted them for this long.
RETAIN_S = 600.0
MAX_ADDRESSES = 8
AVOID_S = 60.0  # how long an address that has failed is tried last
CANCEL_POLL_S, ASYNC_POLL_S = 0.1, 0.01  # These apply only while a name has no addresses yet.

_log = logging.getLogger(__name__)


@dataclass
class _Entry:
    """The cached addresses of one name. All times are monotonic."""

    seen_at_s: dict[str, float] = field(default_factory=dict)  # by address, the newest first
    failed_at_s: dict[str, float] = field(default_factory=dict)
    started_at_s: float = -math.inf  # the start of the latest look-up
    resolving: bool = False
    error: str = ""  # the reason why the latest look-up failed


class Resolver:
    """A thread-safe cache of the addresses of host names."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}
        self._changed = threading.Condition()

    def addresses(self, host: str, timeout_s: float, cancelled: threading.Event) -> list[str]:
        """Return the addresses of `host` in the order in which to try them. Raise OSError if there are none.

        If none are cached, wait for a look-up until `timeout_s` has passed or `cancelled` is set.
        """
        if _is_address(host):
            return [host]
        deadline_s = time.monotonic() + timeout_s
        with self._changed:
            entry = self._refreshed_entry(host)
            while not entry.seen_at_s:
                if not entry.resolving:
                    raise OSError(f"cannot resolve {host}: {entry.error}")
                if cancelled.is_set() or time.monotonic() >= deadline_s:
                    raise OSError(f"cannot resolve {host}: no name server responded within {timeout_s:g} s")
                self._changed.wait(CANCEL_POLL_S)
            forgiven_s = time.monotonic() - AVOID_S
            return sorted(
                entry.seen_at_s,
                key=lambda address: max(entry.failed_at_s.get(address, -math.inf), forgiven_s),
            )

    async def await_addresses(self, host: str) -> list[str]:
        """Return the addresses of `host` without blocking the event loop. Raise OSError if there are none.

        If none are cached, wait for a look-up. The caller must limit the time.
        """
        if _is_address(host):
            return [host]
        entry = self._refreshed_entry(host)
        while entry.resolving and not entry.seen_at_s:  # noqa: ASYNC110 (another thread resolves the name)
            await asyncio.sleep(ASYNC_POLL_S)
        if not entry.seen_at_s:
            raise OSError(f"cannot resolve {host}: {entry.error}")
        return list(entry.seen_at_s)

    def refresh(self, host: str, max_age_s: float | None = None) -> None:
        """Start a background look-up of `host`, unless one is running or began less than `max_age_s` ago."""
        if _is_address(host):
            return
        max_age_s = REFRESH_INTERVAL_S if max_age_s is None else max_age_s
        with self._changed:
            entry, now_s = self._entries.setdefault(host, _Entry()), time.monotonic()
            if entry.resolving or now_s - entry.started_at_s < max_age_s:
                return
            entry.resolving = True
            entry.started_at_s = now_s
            lookup = start_thread("dns", lambda: self._resolve(host, entry))
            lookup.add_done_callback(lambda _: self._record_thread_error(entry, lookup.exception()))

    def _record_thread_error(self, entry: _Entry, error: BaseException | None) -> None:
        if error is not None:  # The host has run out of threads.
            with self._changed:
                entry.resolving = False
                entry.started_at_s = -math.inf
                entry.error = str(error)

    def record_failure(self, host: str, address: str) -> None:
        """Try `address` last from now on, and look for new addresses of `host`."""
        with self._changed:
            if (entry := self._entries.get(host)) and address in entry.seen_at_s:
                entry.failed_at_s[address] = time.monotonic()
                self.refresh(host, MIN_REFRESH_INTERVAL_S)

    def _refreshed_entry(self, host: str) -> _Entry:
        """Return the entry of `host`, after starting a look-up if it has no addresses or they are old."""
        with self._changed:
            entry = self._entries.setdefault(host, _Entry())
            self.refresh(host, REFRESH_INTERVAL_S if entry.seen_at_s else 0.0)
            return entry

    def _resolve(self, host: str, entry: _Entry) -> None:
        found, reason = list[str](), ""
        try:
            found = [str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
        except (OSError, UnicodeError) as error:  # UnicodeError: the name is malformed.
            reason = str(error)
        with self._changed:
            is_new_outage = bool(reason and entry.seen_at_s and not entry.error)
            if found:
                now_s = time.monotonic()
                seen = dict.fromkeys(found, now_s)
                for address, at_s in entry.seen_at_s.items():
                    if len(seen) < MAX_ADDRESSES and now_s - at_s < RETAIN_S:
                        seen.setdefault(address, at_s)
                entry.seen_at_s = seen
                entry.failed_at_s = {key: at_s for key, at_s in entry.failed_at_s.items() if key in seen}
            entry.resolving, entry.error = False, reason
            self._changed.notify_all()
        if is_new_outage:
            _log.warning("Cannot resolve %s; its last known addresses remain in use: %s", host, reason)


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


RESOLVER = Resolver()  # All sessions of a process share their addresses.
