"""What `kage status` warns of, above everything else."""

from __future__ import annotations

import time

from agent.api.reports import ArbiterView
from agent.api.views.quorum import missing_votes
from agent.api.views.source import ReportSource
from agent.comm.wire import DropReason
from agent.core.enums import PeerStanding
from agent.core.ids import NodeId
from agent.core.node import Node
from agent.core.phrases import say
from agent.i18n import in_english
from agent.reconfig.reload import Reloader


def warnings(agent: ReportSource, reloader: Reloader, node: Node, arbiter: ArbiterView | None) -> list[str]:
    """What protects less than it should, and what to do about it."""
    found = list(agent.config.notes)
    found += [f"a protection of this node is missing: {each}" for each in agent.missing_protections()]
    found += [
        in_english(say("task-failing", task=task, why=cause)) for task, cause in agent.failing_tasks().items()
    ]
    if arbiter is not None and arbiter.trouble:
        since = f" (since {_clock(arbiter.since_time)})" if arbiter.since_time is not None else ""
        found.append(f"the arbiter is unavailable{since}: {arbiter.trouble}")
    if votes := missing_votes(node, arbiter):
        found.append(votes)
    if node.state.ownership.store_failed:
        found.append(f"this node can't write its state to disk: {node.state.ownership.store_failed}")
    if reloader.unkept:
        found.append(
            f"the configuration or keys in force can't be saved for the next start: {reloader.unkept}"
        )
    missing = [name for name, peer in node.state.peers.items() if peer.standing is not PeerStanding.ALIVE]
    if missing and (strange := agent.comm.counters().dropped.get(DropReason.KEY.value)):
        found.append(
            f"{strange} datagrams that name a node of this cluster were signed with another key: "
            f"compare the key file with that of {', '.join(missing)}, then: systemctl restart kagemusha"
        )
    return found + [
        _differs(agent, reloader, name, info.config_digest)
        for name, info in agent.comm.peer_info().items()
        if info.config_digest != agent.config.digest and node.state.peers[name].standing is PeerStanding.ALIVE
    ]


def _differs(agent: ReportSource, reloader: Reloader, peer: NodeId, digest: str) -> str:
    """A peer goes by another configuration: why, as far as it is known here, and what to do."""
    refused, mine = reloader.refused, agent.config.digest
    text = f"{peer} runs with another configuration ({digest}, here {mine}): "
    if reloader.renewal.next is not None and reloader.renewal.next.digest == digest:
        return f"{text}this agent restarts for it in its turn; if that takes long, kage events says why"
    if refused is not None and refused.digest == digest:
        return f"{text}this node refused it; the first lines of kage status say what to do"
    return (
        f"{text}if {peer} refused this one or is still to restart for it, kage status there says so. "
        f"kage config diff {peer} shows the difference; on the node that is right run: kage config apply"
    )


def _clock(at_time: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_time))
