"""What the other nodes go by already, for an agent that hasn't said a word yet.

Peers speak to a node whether it answers or not. So an agent that doesn't know whether it is late, or its file
is wrong, listens for a moment. What it hears is authentic, and may be a recording: good enough to choose
between two configurations of which one was accepted here and the other lies in the cluster's file.
"""

from __future__ import annotations

import selectors
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from agent.comm import sockets
from agent.comm.codec import HeartbeatFrame, decode_heartbeat
from agent.comm.keys import Keyring
from agent.comm.wire import MAX_DATAGRAM_BYTES, BadDatagram, Opener
from agent.config.model import PathAddresses
from agent.core.ids import NodeId, PathId

Ear = tuple[PathId, str, int]  # a comm path, and this node's address and port on it


def overhear(
    me: NodeId, paths: Sequence[PathAddresses], keyring: Keyring, within_s: float
) -> dict[NodeId, HeartbeatFrame]:
    """A heartbeat of each peer that speaks to this node on these paths, by one of these keys.

    Returns as soon as all were heard. OSError if another program has a port.
    """
    heard, peers = dict[NodeId, HeartbeatFrame](), _peers(me, paths)
    for said in _listen(me, paths, keyring, within_s):
        heard[said.peer] = said.frame
        if heard.keys() >= peers:
            break
    return heard


def heard_by(
    me: NodeId, choices: Sequence[Sequence[PathAddresses]], keyring: Keyring, within_s: float
) -> list[set[NodeId]]:
    """For each choice of comm paths the peers that speak to this node from the addresses which it has.

    Returns once a peer is heard a second time by the same path: then each had its turn on all of them.
    """
    found, heard_before = [set[NodeId]() for _ in choices], set[tuple[NodeId, PathId]]()
    every = [path for paths in choices for path in paths]
    for said in _listen(me, every, keyring, within_s):
        for paths, heard in zip(choices, found, strict=True):
            if any(said.came_by(path, me) for path in paths):
                heard.add(said.peer)
        if (turn := (said.peer, said.ear[0])) in heard_before:
            break
        heard_before.add(turn)
    return found


def speaking(me: NodeId, paths: Sequence[PathAddresses], within_s: float) -> set[NodeId]:
    """The peers from whose addresses anything comes to this node on these paths, whatever key sealed it."""
    heard, peers = set[NodeId](), _peers(me, paths)
    for ear, _, source in _receive(me, paths, within_s):
        heard |= {
            peer
            for path in paths
            if _ear(path, me) == ear
            for peer in peers
            if _comes_from(peer, path, source)
        }
        if heard >= peers:
            break
    return heard


@dataclass(frozen=True)
class _Said:
    """What a peer said, and where."""

    peer: NodeId
    frame: HeartbeatFrame
    ear: Ear
    source: str

    def came_by(self, path: PathAddresses, me: NodeId) -> bool:
        """Do its addresses, both ends, belong to that comm path?"""
        return _ear(path, me) == self.ear and _comes_from(self.peer, path, self.source)


def _peers(me: NodeId, paths: Sequence[PathAddresses]) -> set[NodeId]:
    return {node for path in paths if me in path.addresses for node in path.addresses if node != me}


def _comes_from(peer: NodeId, path: PathAddresses, source: str) -> bool:
    return source == str(path.addresses.get(peer))


def _ear(path: PathAddresses, me: NodeId) -> Ear:
    return path.name, str(path.addresses.get(me)), path.port


def _listen(me: NodeId, paths: Sequence[PathAddresses], keyring: Keyring, within_s: float) -> Iterator[_Said]:
    opener = Opener(keyring, me, _peers(me, paths))
    for ear, datagram, source in _receive(me, paths, within_s):
        try:
            header, body = opener.open(datagram, ear[0])
            said = _Said(header.sender, decode_heartbeat(body), ear, source)
        except BadDatagram:
            continue
        yield said


def _receive(me: NodeId, paths: Sequence[PathAddresses], within_s: float) -> Iterator[tuple[Ear, bytes, str]]:
    """Each datagram, where it came in, and from which address."""
    mine = {_ear(path, me): path for path in paths if me in path.addresses}
    until = time.monotonic() + within_s
    with selectors.DefaultSelector() as selector, ExitStack() as stack:
        for ear, path in mine.items():
            sock = stack.enter_context(sockets.udp(path.addresses[me], path.port))
            selector.register(sock, selectors.EVENT_READ, (ear, sock))
        while (left_s := until - time.monotonic()) > 0:
            for key, _ in selector.select(left_s):
                ear, sock = key.data
                try:
                    datagram, source = sock.recvfrom(MAX_DATAGRAM_BYTES + 1)
                except OSError:
                    continue
                yield ear, datagram, source[0]
