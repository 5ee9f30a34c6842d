"""The gauges that a node derives from the core's state and publishes to CloudWatch."""

from agent.core.enums import PeerStanding, Phase
from agent.core.node import Node
from agent.core.policy.conditions import may_be_clone
from agent.notify.cloudwatch import NodeMetrics


def node_metrics(node: Node) -> NodeMetrics:
    """Return the number of live nodes, and whether each hierarchy is in service on this node."""
    alive = sum(peer.standing is PeerStanding.ALIVE for peer in node.state.peers.values())
    running = {name: machine.phase is Phase.RUNNING for name, machine in node.context.machines.items()}
    return NodeMetrics(
        nodes_alive=1 + alive,
        in_service={str(name): is_running for name, is_running in running.items()},
        may_be_clone=may_be_clone(node.context),
    )
