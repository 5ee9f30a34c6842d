"""Persistent cache of the route tables that the last `route_tables_by` search found, and of their subnets.

The cache lets a restore update the routes without waiting for a search, and lets a check detect that a route
was deleted from a table, or that a subnet has lost it.

Invariants:
- A corrupt or oversized cache file is logged, set aside and treated as empty.
- A cache file that belongs to a different search is treated as empty.
- Reading or writing the file delays the caller by at most DISK_TIMEOUT_S, and an I/O error is only logged.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from agent.storage.document_file import DocumentFile
from agent.storage.stores import StoreKind
from recovery_kits.route.tables import TableId

MAX_TABLES = 1_000  # The default AWS quota is 200 route tables per VPC.
MAX_SUBNETS = 1_000  # The default AWS quota is 200 subnets per VPC.
MAX_FILE_BYTES = 262_144
DISK_TIMEOUT_S = 0.5


@dataclass(frozen=True)
class ClientSubnet:
    """A subnet that has or has had the route."""

    id: str
    table: str  # The last table in which the cluster has provided the route for it.
    unrouted_in: str = ""  # Its present table, if that lacks the route.


@dataclass(frozen=True)
class SearchResult:
    """The result of a route table search, as stored in the cache file."""

    of: str  # Identifies the search: `route_tables_by`, the destination and `role_arn`.
    interface: str = ""  # The ENI for which `vpc` was determined.
    vpc: str = ""
    tables: Annotated[tuple[TableId, ...], Meta(max_length=MAX_TABLES)] = ()
    # The tables of earlier results that have lost both their tag and their route to a node.
    lost: Annotated[tuple[TableId, ...], Meta(max_length=MAX_TABLES)] = ()
    subnets: Annotated[tuple[ClientSubnet, ...], Meta(max_length=MAX_SUBNETS)] = ()


class SearchCache:
    """Cache of one resource's last route table search, kept in a file to survive agent restarts."""

    def __init__(self, path: Path, query: str, log: Callable[[str], None]) -> None:
        self._query = query
        self._log = log
        self._current = SearchResult(query)
        self._file = DocumentFile(
            StoreKind.ROUTE_CACHE,
            path,
            SearchResult,
            merge=self._merge_stored,
            snapshot=lambda: self._current,
            timeout_s=DISK_TIMEOUT_S,
            max_bytes=MAX_FILE_BYTES,
        )

    async def load(self) -> SearchResult:
        """Return the cached search result, or an empty result. The file is read on first use."""
        await self._file.load()
        return self._current

    async def store(
        self, interface: str, vpc: str, tables: tuple[str, ...], *, lost: tuple[str, ...] = ()
    ) -> None:
        """Cache a search result, save it if it has changed, and log any change in the set of tables."""
        before = await self.load()
        self._current = replace(
            before, interface=interface, vpc=vpc, tables=tables[:MAX_TABLES], lost=lost[:MAX_TABLES]
        )
        if self._current == before:
            return
        if before.tables != self._current.tables:
            self._log(
                f"the search found the route tables {', '.join(tables)} "
                f"(previously: {', '.join(before.tables) or 'none'})"
            )
        await self._save()

    async def store_subnets(self, subnets: tuple[ClientSubnet, ...]) -> None:
        """Cache the client subnets, and save them if they have changed."""
        before = await self.load()
        self._current = replace(before, subnets=subnets[:MAX_SUBNETS])
        if self._current != before:
            await self._save()

    async def _save(self) -> None:
        try:
            await self._file.save()
        except OSError as error:
            self._log(f"cannot save the route table cache for the next agent start: {error}")

    def _merge_stored(self, stored: SearchResult) -> None:
        """Use the stored result of this search. After a newer result, its other tables may have been lost."""
        if stored.of != self._query:
            return
        subnets = {subnet.id: subnet for subnet in (*stored.subnets, *self._current.subnets)}
        if not self._current.tables:
            self._current = stored
        else:
            lost = {*stored.tables, *stored.lost, *self._current.lost}.difference(self._current.tables)
            self._current = replace(self._current, lost=tuple(sorted(lost))[:MAX_TABLES])
        self._current = replace(self._current, subnets=tuple(subnets.values())[:MAX_SUBNETS])
