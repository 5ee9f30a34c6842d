"""Persistent cache of the route tables that the last `route_tables_by` search found.

The cache lets a restore update the routes without waiting for a search, and lets a check detect that a route
was deleted from a table.

Invariants:
- A corrupt or oversized cache file is logged and treated as empty.
- A cache file that belongs to a different search is treated as empty.
- Reading or writing the file delays the caller by at most DISK_TIMEOUT_S, and an I/O error is only logged.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.system.atomic_file import replace_file
from agent.system.blocking import Blocking
from recovery_kits.route.tables import TableId

MOST_TABLES = 1_000  # The default AWS quota is 200 route tables per VPC.
LONGEST_FILE = 65_536
LIMIT_S = 0.5


@dataclass(frozen=True)
class SearchResult:
    """The result of a route table search, as stored in the cache file."""

    of: str  # Identifies the search: `route_tables_by`, the destination and `role_arn`.
    interface: str = ""  # The ENI for which `vpc` was determined.
    vpc: str = ""
    tables: Annotated[tuple[TableId, ...], Meta(max_length=MOST_TABLES)] = ()


class SearchMemory:
    """Cache of one resource's last route table search, kept in a file to survive agent restarts."""

    def __init__(self, path: Path, of: str, log: Callable[[str], None]) -> None:
        self._path, self._of, self._log = path, of, log
        self._disk = Blocking(f"the disk of {path}", limit_s=LIMIT_S)
        self._now: SearchResult | None = None  # None until the file has been read.

    async def recall(self) -> SearchResult:
        """Return the cached search result, or an empty result. The file is read on first use."""
        if self._now is None:
            self._now = await self._read()
        return self._now

    async def keep(self, interface: str, vpc: str, tables: tuple[str, ...]) -> None:
        """Cache a search result, save it if it has changed, and log any change in the set of tables."""
        before = await self.recall()
        self._now = SearchResult(self._of, interface, vpc, tables[:MOST_TABLES])
        if self._now == before:
            return
        if before.tables != self._now.tables:
            self._log(
                f"the search {self._of} found the route tables {', '.join(tables)} "
                f"(previously: {', '.join(before.tables)})"
            )
        data = msgspec.json.encode(self._now)
        try:
            await self._disk.do(lambda: replace_file(self._path, data))
        except OSError as error:
            self._log(f"cannot save the route table cache for the next agent start: {error}")

    async def _read(self) -> SearchResult:
        try:
            data = await self._disk.do(lambda: _beginning(self._path))
            cached = msgspec.json.decode(data, type=SearchResult)
        except FileNotFoundError:
            return SearchResult(self._of)
        except (OSError, msgspec.DecodeError) as error:
            self._log(f"cannot read the route table cache {self._path}: {error}")
            return SearchResult(self._of)
        return cached if cached.of == self._of else SearchResult(self._of)


def _beginning(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(LONGEST_FILE)
