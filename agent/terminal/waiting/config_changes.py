"""Waits for a configuration change that the nodes have yet to commit."""

import time
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.api.client import AgentClient
from agent.api.reports import ChangeReport
from agent.health.goals import Observation
from agent.terminal.waiting.polling import NO_RESPONSE, Waiter

POLL_INTERVAL_S = 0.5
FOLLOW_HINT = "`kage config wait` follows the change"


def follow_change(
    socket: Path, first: ChangeReport, started_at: float, *, timeout_ms: int | None, json: bool
) -> ChangeReport:
    """Poll a pending change until it ends, needs an operator or times out, and return the last report.

    Without `timeout_ms`, the agent derives the timeout from the configuration.
    """
    client, report, change = AgentClient(socket), first, first.change
    used_s, is_derived = time.monotonic() - started_at, timeout_ms is None

    def evaluate(latest: ChangeReport) -> Observation:
        nonlocal report, change
        report, change = latest, change or latest.change  # A change has no id during its first phase.
        states = ", ".join(f"{node}: {state}" for node, state in report.nodes.items())
        return Observation(
            reached=report.outcome != "pending" or (is_derived and not report.timeout_ms),
            text=f"waiting for the change ({states})" if states else "waiting for the change",
            allowed_s=report.timeout_ms / 1_000 - used_s if is_derived else 0.0,
        )

    timeout_s = (first.timeout_ms if timeout_ms is None else timeout_ms) / 1_000 - used_s
    hint = f"`kage config wait {change}` follows the change" if change else FOLLOW_HINT
    waiter = Waiter(
        timeout_s=timeout_s, interval_s=POLL_INTERVAL_S, shows_progress=not json, interrupt_hint=hint
    )
    if timeout_s > 0 and first.outcome == "pending":
        with suppress(*NO_RESPONSE):  # The change stays pending if this node's agent is still restarting.
            waiter.until(lambda: client.config_change(change or "latest"), evaluate)
    if report.outcome == "rejected":
        return report
    # A restarted agent no longer has the warnings and notes of the first response.
    lines = report.text.splitlines()
    notes = [line for line in first.notes or () if line not in lines]
    return msgspec.structs.replace(
        report, text="\n".join([*lines, *notes]), notes=[*(report.notes or ()), *notes]
    )
