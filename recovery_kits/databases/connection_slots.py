"""Reports a database server that has had no free connection slot for `EXHAUSTED_S`.

The check logs in through a reserved slot, so it passes while the applications are rejected. Its session
therefore also runs a query that prints the usage of the slots.

Invariants:
- The usage never changes the result of a check, because neither a restart nor a move adds a slot.
"""

import re
import time
from collections.abc import Callable

from agent.core.text.phrases import message
from recovery_kits.contract import Tools

EXHAUSTED_S = 60.0

# Both queries allow for the check's own session. PostgreSQL has had `reserved_connections` since version 16.
POSTGRESQL_QUERY = (
    "SELECT 'kage_used', count(*) - 1, 'kage_slots', current_setting('max_connections')::int"
    " - current_setting('superuser_reserved_connections')::int"
    " - coalesce(current_setting('reserved_connections', true)::int, 0)"
    " FROM pg_catalog.pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'"
)
MYSQL_QUERY = "SHOW GLOBAL STATUS LIKE 'Threads_connected'; SELECT @@max_connections + 1 AS kage_slots;"
_USAGE = re.compile(r"^(?:kage_used\||Threads_connected\t)(\d+)\Wkage_slots\W(-?\d+)$", re.MULTILINE)


class ConnectionSlots:
    """The time since which every check of one server has found all slots taken."""

    def __init__(self, tools: Tools, clock: Callable[[], float] = time.monotonic) -> None:
        self._tools = tools
        self._clock = clock
        self._full_since_s: float | None = None

    def record_output(self, output: str) -> None:
        """Record the usage that a passing check has printed. An output without it counts as a free slot."""
        usage = _USAGE.search(output)
        if usage is not None and int(usage[1]) >= int(usage[2]):
            self.record_full()
        else:
            self._full_since_s = None
            self._tools.conditions.clear(
                "connections-exhausted", "slots", message("connections-free", tag=self._tools.tag)
            )

    def record_full(self) -> None:
        """Record that a check has found no free slot, or was rejected for that reason."""
        if self._full_since_s is None:
            self._full_since_s = self._clock()
        if self._clock() - self._full_since_s >= EXHAUSTED_S:
            text = message("connections-exhausted", tag=self._tools.tag, node=self._tools.node)
            self._tools.conditions.set("connections-exhausted", "slots", text)

    def forget(self) -> None:
        """End the condition without an event, because the server has stopped."""
        self._full_since_s = None
        self._tools.conditions.clear("connections-exhausted", "slots")
