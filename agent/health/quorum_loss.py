"""Adjusts a verdict's advice for a node that has no reachable majority, or was removed from the cluster."""

from collections.abc import Iterable

from msgspec.structs import replace

from agent.api.reports import Advice, StatusReport, Verdict
from agent.api.reports.status import QuorumView
from agent.core.text.force_command import command_for

_REACHABLE = frozenset({"self", "alive"})
# Verdicts for a hierarchy that does not run for want of a majority, although their tone is not "down".
_WAITS_FOR_MAJORITY = frozenset({"silent", "left-running"})


def count_voters(status: StatusReport) -> QuorumView | None:
    """Return the number of voters and of reachable voters, or None if the cluster does not use quorum."""
    if status.quorum != "majority":
        return None
    reachable = [node.standing in _REACHABLE for node in status.nodes]
    reachable += (
        [not (status.arbiter.trouble or status.arbiter.pending)] if status.arbiter is not None else []
    )
    return QuorumView(voters=len(reachable), reachable=sum(reachable), needed=len(reachable) // 2 + 1)


def force_command(status: StatusReport) -> str:
    """Return the `kage quorum force` command if the reachable voters are not a majority, and otherwise ""."""
    unreachable = [node.name for node in status.nodes if node.standing not in _REACHABLE]
    quorum = count_voters(status)
    pending = status.arbiter is not None and status.arbiter.pending  # Its vote may still make a majority.
    lacks_majority = quorum is not None and quorum.reachable + pending < quorum.needed
    return command_for(unreachable) if lacks_majority else ""


def with_way_out(status: StatusReport, verdict: Verdict, repairs: Iterable[Advice]) -> Verdict:
    """Recommend `kage quorum force` instead of `--owner-is-off`, which starts nothing without a majority.

    Forcing quorum is dangerous, so it follows the `repairs`, which bring the unreachable voters back.
    """
    command = force_command(status)
    if not command or not (verdict.tone == "down" or verdict.id in _WAITS_FOR_MAJORITY):
        return verdict
    advice = [advice for advice in verdict.advice if advice.id != "owner-off"]
    advice += [repair for repair in repairs if repair not in advice]
    return replace(verdict, advice=[*advice, Advice(id="force-quorum", command=command)])


def removed_verdict(status: StatusReport) -> Verdict:
    """Return the verdict of a removed node, which no longer knows the state of any hierarchy."""
    advice = Advice(
        id="retire", values={"peer": status.removed_by}, command="systemctl disable --now kagemusha"
    )
    return Verdict(id="node-removed", tone="unknown", values={"node": status.node}, advice=[advice])
