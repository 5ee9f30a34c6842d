"""Finds MariaDB and MySQL settings that could lose committed transactions or prevent a start on another node.

Source: MariaDB's manual, "Binary Log Group Commit and InnoDB Flushing Performance".
"""

import socket
from collections.abc import Iterator, Mapping
from pathlib import Path

from recovery_kits.contract import Finding

_FLUSH = "innodb-flush-log-at-trx-commit"
# MariaDB 10 reports TRUE instead of ON, and DETECT_AND_RECOVER is MySQL's synonym.
_SAFE = {_FLUSH: ("1", "3"), "innodb-doublewrite": ("ON", "TRUE", "DETECT_AND_RECOVER")}
UNSET = "(No default value)"
_LOSS = "a crash may lose committed transactions"
_NO_FAILOVER = "another node may be unable to start the server after a crash"


def findings(data: Path, settings: Mapping[str, str]) -> Iterator[Finding]:
    """Yield a finding for each unsafe value in the server's effective settings.

    Performs blocking disk I/O and may raise OSError.
    """
    for name, safe in _SAFE.items():
        if settings.get(name, safe[0]) not in safe:
            yield Finding(f"{name} is {settings[name]}, so {_LOSS}", f"set {name} to {safe[0]}")
    if settings.get("log-bin", UNSET) != UNSET:
        yield from _binary_log(data, settings)


def _binary_log(data: Path, settings: Mapping[str, str]) -> Iterator[Finding]:
    """Yield findings for a binary log that is not durable or would not be available after a failover.

    With a binary log, InnoDB only prepares a transaction on disk, and crash recovery reads the binary log to
    learn whether the transaction was committed.
    """
    if settings.get(_FLUSH) == "1" and settings.get("sync-binlog") != "1":
        yield Finding(f"log-bin is set and sync-binlog is not 1, so {_LOSS}", "set sync-binlog to 1")
    log = data / settings["log-bin"]
    if log.name == f"{socket.gethostname().partition('.')[0]}-bin":
        problem = f"the binary log {log.name} is named after this host, so {_NO_FAILOVER}"
        yield Finding(
            problem, "give the binary log the same name on every node, for example: log-bin = binlog"
        )
    if (device := log.parent.stat().st_dev) != data.stat().st_dev:
        problem = f"the binary log {log} is not on the same filesystem as the data, so {_NO_FAILOVER}"
        may_move = device != Path("/").stat().st_dev
        yield Finding(
            problem,
            "put the binary log on a filesystem that fails over together with the data directory",
            note=may_move,
        )
