"""The startup notice, which reports how long this node's resources went unmonitored without an agent."""

import time
from collections.abc import Iterable
from pathlib import Path

from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.text.phrases import message
from agent.storage.journal import has_recorded_stop, last_written
from agent.storage.notice_log import DISK_TIMEOUT_S, LoggedNotice
from agent.system.blocking import DiskRunner
from agent.system.clock import boottime_ms


async def previous_run_end(journal: Path) -> float | None:
    """Return the Unix time at which the previous agent last wrote its journal, or None if it is unknown."""
    try:
        return await DiskRunner(DISK_TIMEOUT_S).run(lambda: last_written(journal))
    except OSError:
        return None


async def is_reset_unexplained(journal: Path, notices: Iterable[LoggedNotice]) -> bool:
    """Return whether the last run before this boot recorded neither a stop nor a self-fence."""
    milestones = (Kind.AGENT_STARTED, Kind.FENCING_MYSELF)
    kinds = [logged.notice.kind for logged in notices if logged.notice.kind in milestones]
    if kinds[-1:] != [Kind.AGENT_STARTED]:
        return False
    try:
        return not await DiskRunner(DISK_TIMEOUT_S).run(lambda: has_recorded_stop(journal))
    except OSError:
        return False


def startup_notice(version: str, previous_end: float | None, *, after_reset: bool = False) -> Notice:
    """Build the notice that the agent has started, including the downtime if `previous_end` is known.

    `previous_end` is the Unix time at which the previous run ended.
    """
    text, took_ms = message("started", version=version), None
    if previous_end is not None:
        since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(previous_end))
        text = message("started-after", version=version, since=since)
        if after_reset:
            text = message("started-after-reset", version=version, since=since)
        took_ms = max(0, round((time.time() - previous_end) * 1_000))
    return notify(boottime_ms(), Kind.AGENT_STARTED, Severity.INFO, text, took_ms=took_ms).notice
