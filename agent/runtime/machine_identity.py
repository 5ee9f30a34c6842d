"""Identification of the host independently of its name and its boot disk, to detect cloned nodes."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from agent.config.model import Config
from agent.core.events import AddressChecked
from agent.core.ids import NodeId
from agent.core.initial_state import UNKNOWN_MACHINE
from agent.system.addresses import is_local
from agent.system.clock import boottime_ms

_DMI = Path("/sys/class/dmi/id")
_ID_FILES = (
    _DMI / "board_asset_tag",  # the instance ID on EC2; often empty or not unique on other hosts
    _DMI / "product_uuid",
)


def machine_id() -> str:
    """Return the EC2 instance ID, or the firmware's UUID on other hosts, or UNKNOWN_MACHINE without either.

    /etc/machine-id is not used, because a clone of the disk has the same file.
    """
    tag, uuid = (_read(path) for path in _ID_FILES)
    return tag if tag.startswith("i-") else uuid or UNKNOWN_MACHINE


async def watch_addresses(me: NodeId, config: Config, feed: Callable[[AddressChecked], None]) -> None:
    """Notify the core whenever this host loses all of the node's comm path addresses, or regains one.

    A host without any of these addresses may be a clone of the node. Runs until cancelled.
    """
    had_address, addresses = True, [path.addresses[me] for path in config.paths]
    while True:
        has_address = had_address
        with suppress(OSError):  # If the check fails, assume that nothing has changed.
            has_address = any(map(is_local, addresses))
        if has_address is not had_address:
            feed(AddressChecked(boottime_ms(), has_address))
        had_address = has_address
        await asyncio.sleep(config.cluster.heartbeat.dead_after_ms / 2_000)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip().lower()
    except OSError:
        return ""
