"""Which machine this is, whatever it is called and whatever disk it was started from."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from agent.comm.sockets import is_local
from agent.config.model import Config
from agent.core.events import Addressed
from agent.core.ids import NodeId
from agent.core.initial_state import UNKNOWN_MACHINE
from agent.system.clock import boottime_ms

_DMI = Path("/sys/class/dmi/id")
_ID_FILES = (
    _DMI / "board_asset_tag",  # EC2: the instance's id; on other hosts often nothing, or the same everywhere
    _DMI / "product_uuid",
)


def machine_id() -> str:
    """Such as "i-0abc…" on EC2, else the firmware's UUID; UNKNOWN_MACHINE where there is neither.

    Not /etc/machine-id: that is a file, and a copy of a disk has it too.
    """
    tag, uuid = (_read(path) for path in _ID_FILES)
    return tag if tag.startswith("i-") else uuid or UNKNOWN_MACHINE


async def watch_addresses(me: NodeId, config: Config, feed: Callable[[Addressed], None]) -> None:
    """Tell the core whether this machine has an address on a comm path; a copy of a node hasn't."""
    known, mine = True, [path.addresses[me] for path in config.paths]
    while True:
        own = known
        with suppress(OSError):  # nobody can tell: it is as it was
            own = any(map(is_local, mine))
        if own is not known:
            feed(Addressed(boottime_ms(), own))
        known = own
        await asyncio.sleep(config.cluster.heartbeat.dead_after_ms / 2_000)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip().lower()
    except OSError:
        return ""
