"""Expiry of a disk server that has neither an agent nor a client.

`kage node remove` requires the node's agent to be stopped, so no agent can stop that node's servers. The
modification time of the peers file is therefore a lease: the agent renews it on each poll, and the server
renews it while a client is connected. An agent that starts later starts the server again.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

from recovery_kits.mirror.server.export import PEERS

TIMEOUT_S = 600.0  # long enough for a source to reboot while this node's agent is stopped
POLL_INTERVAL_S = 2.0


def renew(directory: Path) -> None:
    """Renew the lease of the disk server in `directory`, if any, so that it does not exit."""
    with suppress(OSError):
        os.utime(directory / PEERS)


def has_expired(directory: Path) -> bool:
    """Return whether the lease of the disk server in `directory` has expired, or False if that is unknown."""
    try:
        return time.time() - (directory / PEERS).stat().st_mtime > TIMEOUT_S
    except OSError:
        return False
