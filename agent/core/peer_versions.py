"""The protocol versions that the peers announce, and the rules for a peer whose release is too old.

A cluster mixes only this release and its predecessor. An agent can still meet an older peer, for example
after an installation with pip. Such a peer is called unsupported.

Invariants:
- Heartbeats, votes and leases are exchanged with an unsupported peer as with any other. Without them, an old
  owner would self-fence, or a node without quorum would take over beside it.
- Only a live heartbeat makes a peer unsupported. A stored version never does, because every node of a cluster
  that was stopped for its upgrade has stored an old one.
- While a peer is unsupported, this node refuses changes of the configuration and of the voters, guided
  commands, and planned moves to that peer. A failover to it is still possible.
"""

from collections.abc import Iterator, Mapping

from agent.core.conditions import Condition
from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.events import HeartbeatHeard
from agent.core.ids import NodeId
from agent.core.protocol_version import OLDEST_SUPPORTED_VERSION
from agent.core.state import PeerState
from agent.core.text.phrases import Phrase, Text, message

TOO_OLD = "its release is too old for this cluster; upgrade it"


def handle_heartbeat(context: NodeContext, event: HeartbeatHeard) -> list[Effect]:
    """Persist the version in a peer's heartbeat if it has changed, and raise an alarm if it is too old."""
    peer = context.state.peers[event.peer]
    # A heartbeat that echoes none of this node's may be a replay from any earlier run of the peer.
    if event.answers is None or event.vocabulary == peer.vocabulary:
        return []
    was_too_old = peer.is_too_old
    peer.vocabulary = event.vocabulary
    # This node's own version is older only in the replay of a journal that an earlier release has stored.
    peer.is_too_old = event.vocabulary < OLDEST_SUPPORTED_VERSION <= context.state.speaks
    effects: list[Effect] = [context.authority.persist()]
    if peer.is_too_old and not was_too_old:
        text = _describe(event.peer)
        effects.append(notify(event.at, Kind.PEER_UNSUPPORTED, Severity.ALARM, text, peer=event.peer))
    return effects


def find_conditions(peers: Mapping[NodeId, PeerState]) -> Iterator[Condition]:
    """Yield a condition for each unsupported peer."""
    for name, peer in peers.items():
        if peer.is_unsupported:
            yield Condition(Kind.PEER_UNSUPPORTED, name, _describe(name))


def find_refusal(peers: Mapping[NodeId, PeerState]) -> Text:
    """Return the reason to refuse a change because a peer is unsupported, or "" if no peer is."""
    return next((condition.text for condition in find_conditions(peers)), "")


def _describe(peer: NodeId) -> Phrase:
    return message("peer-unsupported", peer=peer)
