"""What would make MariaDB lose what it has acknowledged, or keep it from starting on another node.

Source: MariaDB's manual, "Binary Log Group Commit and InnoDB Flushing Performance".
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from pathlib import Path

from recovery_kits.contract import Finding

_FLUSH = "innodb-flush-log-at-trx-commit"
_SAFE = {_FLUSH: ("1", "3"), "innodb-doublewrite": ("ON", "TRUE")}  # 10.x says TRUE, 11.x says ON
_UNSET = "(No default value)"
_LOSS = "a crash may lose what was acknowledged"
_NEEDED = "after a crash another node may not start without it"


def findings(data: Path, settings: Mapping[str, str]) -> Iterator[Finding]:
    """By what the server says of its configuration. Blocks; raises OSError."""
    for name, safe in _SAFE.items():
        if settings.get(name, safe[0]) not in safe:
            yield Finding(f"{name} is {settings[name]}: {_LOSS}", f"set it to {safe[0]}")
    if settings.get("log-bin", _UNSET) != _UNSET:
        yield from _binary_log(data, settings)


def _binary_log(data: Path, settings: Mapping[str, str]) -> Iterator[Finding]:
    """With one, InnoDB only prepares a commit on disk: a recovery learns from this log what was committed."""
    if settings.get(_FLUSH) == "1" and settings.get("sync-binlog") != "1":
        yield Finding(f"log-bin is set, and sync-binlog isn't 1: {_LOSS}", "set sync-binlog to 1")
    log = data / settings["log-bin"]
    if log.name == f"{socket.gethostname().partition('.')[0]}-bin":
        problem = f"the binary log {log.name} is named after this machine: {_NEEDED}"
        yield Finding(problem, "give it a name that is the same on every node: log-bin = binlog")
    if (device := log.parent.stat().st_dev) != data.stat().st_dev:
        problem = f"the binary log {log} isn't on the filesystem of the data: {_NEEDED}"
        may_move = device != Path("/").stat().st_dev
        yield Finding(problem, "keep it on a filesystem that moves with the data", note=may_move)
