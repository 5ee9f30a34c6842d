"""Builds the warnings that `kage status` prints at the top of its output."""

from __future__ import annotations

import time

from agent.api.analysis.health import ARBITER_WARNING
from agent.api.reports import ArbiterView
from agent.api.views.quorum import votes_warning
from agent.api.views.source import ReportSource
from agent.comm.wire import DropReason
from agent.core.enums import PeerStanding
from agent.core.ids import NodeId
from agent.core.node import Node
from agent.core.phrases import message
from agent.core.policy import removal, strays
from agent.core.policy.vote_count import count_votes
from agent.i18n import in_english
from agent.reconfig.reload import Reloader
from agent.system.clock import boottime_ms


def status_warnings(
    agent: ReportSource,
    reloader: Reloader,
    node: Node,
    arbiter: ArbiterView | None,
    *,
    is_changing: bool = False,
) -> list[str]:
    """Return a warning, with a fix if known, for each condition that weakens the cluster's protection.

    `is_changing` means that a configuration is being applied, which the nodes activate one after another.
    """
    if (removed := removal.describe(node.state)) is not None:
        return [in_english(removed)]  # The fix for any other warning would not work on a removed node.
    messages = list(agent.config.notes)
    messages += [
        f"self-fencing on {agent.me} is degraded: {problem}" for problem in agent.missing_protections()
    ]
    messages += [
        in_english(message("task-failing", task=task, why=cause))
        for task, cause in agent.failing_tasks().items()
    ]
    messages += map(in_english, agent.path_faults())
    if arbiter is not None and arbiter.trouble:
        since = f" (since {_format_time(arbiter.since_time)})" if arbiter.since_time is not None else ""
        messages.append(f"{ARBITER_WARNING}{since}: {arbiter.trouble}")
    is_pinned = bool(node.state.left_alone) and not node.context.lease_deadlines()
    is_owner = any(
        node.context.authority.register(name).owner == agent.me and not machine.is_down
        for name, machine in node.context.machines.items()
    )
    count = count_votes(node.context, boottime_ms())
    if votes := votes_warning(count, agent.me, is_pinned=is_pinned, is_owner=is_owner):
        messages.append(votes)
    messages += [in_english(text) for text in strays.describe_all(node.context)]
    if node.state.ownership.store_failed:
        messages.append(f"{agent.me} cannot write its state to disk: {node.state.ownership.store_failed}")
    if reloader.save_error:
        messages.append(
            f"{agent.me} cannot save the active configuration or keys for "
            f"its next start: {reloader.save_error}"
        )
    missing = [name for name, peer in node.state.peers.items() if peer.standing is not PeerStanding.ALIVE]
    if missing and (dropped := agent.comm.counters().dropped.get(DropReason.KEY.value)):
        messages.append(
            f"{agent.me} dropped {dropped} datagrams that claim to come from a cluster node but were signed "
            f"with a different key. Compare its key file with the one on {', '.join(missing)}, then run: "
            "systemctl restart kagemusha"
        )
    if is_changing:
        return messages
    return messages + [
        _config_drift_warning(agent, reloader, name, info.config_digest)
        for name, info in agent.comm.peer_info().items()
        if info.config_digest != agent.config.digest and node.state.peers[name].standing is PeerStanding.ALIVE
    ]


def _config_drift_warning(agent: ReportSource, reloader: Reloader, peer: NodeId, digest: str) -> str:
    """Return the warning for a peer whose active configuration differs, with the likely cause and fix."""
    refused, local_digest = reloader.rejection, agent.config.digest
    text = f"{peer} has a different active configuration ({digest}) than {agent.me} ({local_digest}). "
    if (
        reloader.rolling_restart.pending_config is not None
        and reloader.rolling_restart.pending_config.digest == digest
    ):
        return (
            f"{text}{agent.me} is waiting for its turn in a rolling restart to activate it. If that takes "
            "long, run `kage events` to see why."
        )
    if refused is not None and refused.digest == digest:
        return (
            f"{text}{agent.me} rejected that configuration. See the first lines of `kage status` for the fix."
        )
    return (
        f"{text}Run `kage status` on {peer} to see whether it rejected a change or has yet to restart, and "
        f"`kage config diff {peer}` to see the difference. Then, on the node with the correct "
        "configuration, run: kage config apply"
    )


def _format_time(at_time: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_time))
