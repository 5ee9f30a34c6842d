"""Reports writes that have been waiting for so long that the service counts as down."""

from agent.core.text.phrases import message
from recovery_kits.contract import Tools

MARGIN_MS = 10_000  # The exclusion of a lost replica, or a freeze for a snapshot, ends within this margin.


def max_stall_ms(tools: Tools) -> int:
    """Return the duration from which a write stall is an outage."""
    return tools.site.dead_after_ms + MARGIN_MS


def report_stall(tools: Tools, stalled_ms: int) -> None:
    """Raise the alarm `writes-stalled` if `stalled_ms` is too long, and end it if `stalled_ms` is 0."""
    if stalled_ms >= max_stall_ms(tools):
        text = message("writes-stalled", tag=tools.tag, node=tools.node, seconds=round(stalled_ms / 1_000))
        tools.conditions.set("writes-stalled", "writes", text)
    elif not stalled_ms:
        tools.conditions.clear("writes-stalled", "writes", message("writes-resumed", tag=tools.tag))
