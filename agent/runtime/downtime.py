"""The startup notice, which reports how long this node's resources went unmonitored without an agent."""

from __future__ import annotations

import time
from pathlib import Path

from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.phrases import say
from agent.storage.journal import last_written
from agent.storage.notice_log import DISK_LIMIT_S
from agent.system.blocking import Disk
from agent.system.clock import boottime_ms


async def ran_until(journal: Path) -> float | None:
    """Return the Unix time at which the previous agent last wrote its journal, or None if it is unknown."""
    try:
        return await Disk(DISK_LIMIT_S).do(lambda: last_written(journal))
    except OSError:
        return None


def started(version: str, before: float | None) -> Notice:
    """Build the notice that the agent has started, including the downtime if `previous_end` is known.

    `previous_end` is the Unix time at which the previous run ended.
    """
    text, took_ms = say("started", version=version), None
    if before is not None:
        since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(before))
        text = say("started-after", version=version, since=since)
        took_ms = max(0, round((time.time() - before) * 1_000))
    return notify(boottime_ms(), Kind.AGENT_STARTED, Severity.INFO, text, took_ms=took_ms).notice
