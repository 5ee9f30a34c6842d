"""Purges the response caches of a load balancer's pools.

HAProxy cannot delete cache entries. A purge therefore changes a generation number that is part of each key,
which also covers the responses that are still in flight. The generation is the version of the last purge.

Invariant: a running HAProxy never returns to an earlier generation, which would revive purged entries.
"""

import asyncio
from pathlib import Path

from agent.config.schema.balancer_pools import Pool
from recovery_kits.haproxy.configuration.cache import generation_key
from recovery_kits.haproxy.overrides import Override, OverrideStore
from recovery_kits.haproxy.proxy import Proxy

# HAProxy responds like this while it still runs a configuration without the cache.
_NO_CACHE = ("entry not found", "Unknown map identifier")


class CachePurges:
    """The last purge of each pool. Methods raise OSError if HAProxy or the state file is unavailable."""

    def __init__(self, pool: Pool, proxy: Proxy, *, rules_map: Path, file: Path) -> None:
        self._pools = {served.name: served for served in pool.with_others if served.settings.cache_mib}
        self._proxy, self._rules_map = proxy, rules_map
        self._apply_lock = asyncio.Lock()
        self.overrides = OverrideStore(file, Override)

    async def record(self, name: str, version: int) -> None:
        """Store a purge of the pool `name`, which takes effect in `apply`."""
        if name not in self._pools:
            raise OSError(f"the pool {name} has no cache in this node's configuration")
        await asyncio.to_thread(self.overrides.store, name, Override(version=version))

    async def apply(self) -> None:
        """Set the generation of each purged cache in HAProxy. Repeating this has no effect."""
        if not self._pools:
            return
        async with self._apply_lock:
            purges = await asyncio.to_thread(self.overrides.active)
            response = await self._proxy.execute_all(
                f"set map {self._rules_map} {generation_key(pool)} {purges[name].version}"
                for name, pool in self._pools.items()
                if name in purges
            )
        for line in response.splitlines():
            if line and not line.startswith(_NO_CACHE):
                raise OSError(f"the cache was not purged: {line}")
