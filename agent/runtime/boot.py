"""Detects the end of the host's boot, after which a standby looks for applications that started with it.

Invariants:
- The wait ends after `BOOT_TIMEOUT_S`, even if a unit keeps the boot from finishing.
- A host without systemd, or whose systemd cannot be queried, counts as booted.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from agent.core.events import BootFinished
from agent.core.node import Node
from agent.system.clock import boottime_ms
from agent.system.processes import command

SYSTEMD_MARKER = Path("/run/systemd/system")  # See sd_booted(3).
BOOT_TIMEOUT_S, POLL_INTERVAL_S, QUERY_TIMEOUT_S = 300.0, 2.0, 10.0
_BOOTING = {"initializing", "starting"}


async def report_end_of_boot(node: Node, feed: Callable[[BootFinished], None]) -> None:
    """Notify the core when the boot has finished, if a probe is waiting for that."""
    if not node.context.pending_boot_probes():
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(BOOT_TIMEOUT_S):
            while await _is_booting():  # noqa: ASYNC110 (older versions of systemctl lack --wait)
                await asyncio.sleep(POLL_INTERVAL_S)
    feed(BootFinished(boottime_ms()))


async def _is_booting() -> bool:
    if not SYSTEMD_MARKER.is_dir():  # noqa: ASYNC240 (/run is in memory)
        return False
    try:
        result = await command.run(("systemctl", "is-system-running"), "", QUERY_TIMEOUT_S)
    except OSError:
        return False
    return result.code is None or not _BOOTING.isdisjoint(result.output.split())
