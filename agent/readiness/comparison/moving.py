"""Determines from the configuration alone which directories move with a service.

Invariant: no device number decides this, because a filesystem of its own may just as well stay on its host.
"""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from recovery_kits.contract import Kit, ProvidesStorage


def list_moving_directories(kits: Iterable[Kit[Any]]) -> Iterator[Path]:
    """Yield the mount points of `filesystem` resources, of mount units and of OCF's Filesystem agent."""
    for kit in kits:
        if isinstance(kit, ProvidesStorage):
            yield kit.storage().root
        elif kit.kind == "systemd" and kit.parameters.unit.endswith(".mount"):
            name = kit.parameters.unit.removesuffix(".mount").replace("-", "/")
            path = re.sub(rb"\\x([0-9a-f]{2})", lambda match: bytes([int(match[1], 16)]), name.encode())
            yield Path("/", os.fsdecode(path))
        elif kit.kind == "ocf" and kit.parameters.which.name == "Filesystem":
            directory = str(kit.parameters.parameters.get("directory", ""))
            if directory.startswith("/"):
                yield Path(directory)
