"""Passive listening for heartbeats, to learn the peers' configuration before this agent sends anything.

Peers send heartbeats to a node whether or not it replies. A starting agent that cannot tell whether it missed
a configuration change or has a wrong file therefore listens briefly. The heartbeats are authentic but could
be replays. That is sufficient for choosing between the configuration that this node last accepted and the one
in its configuration file.
"""

import selectors
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from agent.comm import sockets
from agent.comm.codec import HeartbeatFrame, decode_heartbeat
from agent.comm.keys import Keyring
from agent.comm.wire import MAX_DATAGRAM_BYTES, FrameDecryptor, InvalidFrameError
from agent.config.model import PathAddresses
from agent.core.ids import NodeId, PathId

LocalEndpoint = tuple[PathId, str, int]  # A comm path, and this node's address and port on that path.


def collect_heartbeats(
    me: NodeId, paths: Sequence[PathAddresses], keyring: Keyring, timeout_s: float
) -> dict[NodeId, HeartbeatFrame]:
    """Listen for up to `timeout_s`, and return one heartbeat from each peer that authenticates with
    `keyring`.

    Return as soon as every peer has sent one. Raise OSError if another program has bound a port.
    """
    heartbeats, peers = dict[NodeId, HeartbeatFrame](), _peers(me, paths)
    for received in _listen(me, paths, keyring, timeout_s):
        heartbeats[received.peer] = received.frame
        if heartbeats.keys() >= peers:
            break
    return heartbeats


def peers_by_path_set(
    me: NodeId, candidates: Sequence[Sequence[PathAddresses]], keyring: Keyring, timeout_s: float
) -> list[set[NodeId]]:
    """Listen for heartbeats, and return for each candidate set of comm paths the peers that are using it.

    A peer uses a comm path if its heartbeat has the path's source and destination addresses. Listening stops
    after `timeout_s`, or when a peer's second heartbeat arrives on the same path, because by then every peer
    has sent one on every path.
    """
    found, seen = [set[NodeId]() for _ in candidates], set[tuple[NodeId, PathId]]()
    all_paths = [path for paths in candidates for path in paths]
    for received in _listen(me, all_paths, keyring, timeout_s):
        for paths, senders in zip(candidates, found, strict=True):
            if any(received.arrived_on(path, me) for path in paths):
                senders.add(received.peer)
        if (peer_path := (received.peer, received.endpoint[0])) in seen:
            break
        seen.add(peer_path)
    return found


def sending_peers(me: NodeId, paths: Sequence[PathAddresses], timeout_s: float) -> set[NodeId]:
    """Return the peers from whose addresses any datagram arrives on `paths` within `timeout_s`.

    The datagrams are not authenticated, so peers that use a different cluster key are also found.
    """
    senders, peers = set[NodeId](), _peers(me, paths)
    for endpoint, _, source in _receive(me, paths, timeout_s):
        senders |= {
            peer
            for path in paths
            if _local_endpoint(path, me) == endpoint
            for peer in peers
            if _comes_from(peer, path, source)
        }
        if senders >= peers:
            break
    return senders


@dataclass(frozen=True)
class _ReceivedHeartbeat:
    """An authentic heartbeat, with its sender, its source address and the local endpoint that received it."""

    peer: NodeId
    frame: HeartbeatFrame
    endpoint: LocalEndpoint
    source: str

    def arrived_on(self, path: PathAddresses, me: NodeId) -> bool:
        """Return whether the heartbeat's source and destination addresses both belong to the comm path
        `path`.
        """
        return _local_endpoint(path, me) == self.endpoint and _comes_from(self.peer, path, self.source)


def _peers(me: NodeId, paths: Sequence[PathAddresses]) -> set[NodeId]:
    return {node for path in paths if me in path.addresses for node in path.addresses if node != me}


def _comes_from(peer: NodeId, path: PathAddresses, source: str) -> bool:
    return source == str(path.addresses.get(peer))


def _local_endpoint(path: PathAddresses, me: NodeId) -> LocalEndpoint:
    return path.name, str(path.addresses.get(me)), path.port


def _listen(
    me: NodeId, paths: Sequence[PathAddresses], keyring: Keyring, timeout_s: float
) -> Iterator[_ReceivedHeartbeat]:
    decryptor = FrameDecryptor(keyring, me, _peers(me, paths))
    for endpoint, datagram, source in _receive(me, paths, timeout_s):
        try:
            header, body = decryptor.decrypt_heartbeat(datagram, endpoint[0])
            received = _ReceivedHeartbeat(header.sender, decode_heartbeat(body), endpoint, source)
        except InvalidFrameError:
            continue
        yield received


def _receive(
    me: NodeId, paths: Sequence[PathAddresses], timeout_s: float
) -> Iterator[tuple[LocalEndpoint, bytes, str]]:
    """Yield each datagram that arrives within `timeout_s`, as (local endpoint, data, source address)."""
    endpoints = {_local_endpoint(path, me): path for path in paths if me in path.addresses}
    until = time.monotonic() + timeout_s
    with selectors.DefaultSelector() as selector, ExitStack() as stack:
        for endpoint, path in endpoints.items():
            sock = stack.enter_context(sockets.udp(path.addresses[me], path.port))
            selector.register(sock, selectors.EVENT_READ, (endpoint, sock))
        while (remaining_s := until - time.monotonic()) > 0:
            for key, _ in selector.select(remaining_s):
                endpoint, sock = key.data
                try:
                    datagram, source = sock.recvfrom(MAX_DATAGRAM_BYTES + 1)
                except OSError:
                    continue
                yield endpoint, datagram, source[0]
