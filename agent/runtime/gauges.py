"""What a running node sees, in the few figures that are kept outside the cluster."""

from __future__ import annotations

from agent.core.enums import PeerStanding, Phase
from agent.core.node import Node
from agent.notify.cloudwatch import NodeFigures


def figures(node: Node) -> NodeFigures:
    """Return the current values."""
    alive = sum(peer.standing is PeerStanding.ALIVE for peer in node.state.peers.values())
    running = {name: machine.phase is Phase.RUNNING for name, machine in node.parts.machines.items()}
    return NodeFigures(nodes_alive=1 + alive, in_service={str(name): yes for name, yes in running.items()})
