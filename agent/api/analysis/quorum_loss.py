"""Adjusts a verdict's advice for a node that has no reachable majority, or was removed from the cluster."""

from __future__ import annotations

from msgspec.structs import replace

from agent.api.reports import Advice, StatusReport, Verdict
from agent.core.authority.forced_quorum import command_for

_REACHABLE = frozenset({"self", "alive"})
# Verdicts for a hierarchy that does not run for want of a majority, although their tone is not "down".
_WAITS_FOR_MAJORITY = frozenset({"silent", "left-running"})


def force_command(status: StatusReport) -> str:
    """Return the `kage quorum force` command if the reachable voters are not a majority, and otherwise ""."""
    unreachable = [node.name for node in status.nodes if node.standing not in _REACHABLE]
    voters = len(status.nodes) + (status.arbiter is not None)
    missing = len(unreachable) + bool(status.arbiter is not None and status.arbiter.trouble)
    return command_for(unreachable) if status.quorum == "majority" and 2 * missing >= voters else ""


def with_way_out(status: StatusReport, verdict: Verdict) -> Verdict:
    """Recommend `kage quorum force` instead of `--owner-is-off`, which starts nothing without a majority."""
    command = force_command(status)
    if not command or not (verdict.tone == "down" or verdict.id in _WAITS_FOR_MAJORITY):
        return verdict
    advice = [advice for advice in verdict.advice if advice.id != "owner-off"]
    return replace(verdict, advice=[*advice, Advice(id="force-quorum", command=command)])


def removed_verdict(status: StatusReport) -> Verdict:
    """Return the verdict of a removed node, which no longer knows the state of any hierarchy."""
    advice = Advice(
        id="retire", values={"peer": status.removed_by}, command="systemctl disable --now kagemusha"
    )
    return Verdict(id="node-removed", tone="unknown", values={"node": status.node}, advice=[advice])
