"""This node's voice and ear: sealed heartbeats on every comm path, messages by the best one.

Everything runs on one asyncio loop, in one TaskGroup; `on_event` is called on it. What is heard becomes
core events only after it is authentic, fresh and addressed to this node; all else is counted.

A report rides on every heartbeat while it is short enough. A longer one goes over TCP: when it changes,
and whenever a peer's heartbeat says that the peer knows an older one.

Guests are nodes without a vote. They get no heartbeats, and of theirs none is heard: all that is said to them
and by them is said aside, so nothing of it reaches the core.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from types import MappingProxyType

from agent.comm import sockets
from agent.comm.channel import Channel, Ends, greet
from agent.comm.codec import (
    MAX_LABEL,
    MAX_REPORT_BYTES,
    NO_REPORT,
    Echoed,
    HeartbeatFrame,
    Known,
    Letter,
    UnreadableLetter,
    decode_report,
    encode_report,
)
from agent.comm.heartbeats import Heartbeats
from agent.comm.inbox import Inbox
from agent.comm.keys import Keyring, objections
from agent.comm.outbox import PeerOutbox
from agent.comm.paths import PeerSession
from agent.comm.stats import CommCounters, CommTrouble, PathStats, PeerInfo, Tally
from agent.comm.wire import INCARNATION_BITS, BadDatagram, DropReason, Opener, Sealer
from agent.config.model import Address, PathAddresses
from agent.core.events import Event, HeartbeatHeard, MessageHeard, PeerLeft, ReportHeard
from agent.core.ids import Instant, NodeId, PathId, later
from agent.core.messages import Aside, Message, Question, Reply, Report, Told
from agent.core.model import Heartbeat
from agent.core.protocol_version import KINDS, NEWEST

_GOODBYES = 3  # a goodbye isn't acknowledged: said so often, so far apart
_GOODBYE_PAUSE_S = 0.02


@dataclass
class _Peer:
    """One peer: its lives and paths, what waits for it, and what it last said of itself."""

    session: PeerSession
    outbox: PeerOutbox
    known: Known | None = None  # its newest report that was handed on
    heard: tuple[int, HeartbeatFrame] | None = None  # its incarnation, and the newest that it said
    posted_at: Instant | None = None  # when my report was last put in its outbox

    @property
    def info(self) -> PeerInfo | None:
        """None until it is heard."""
        if self.heard is None:
            return None
        incarnation, frame = self.heard
        return PeerInfo(
            version=frame.version,
            config_digest=frame.config_digest,
            incarnation=incarnation,
            keys=frame.keys,
            vocabulary=frame.vocabulary,
        )


class Comm:
    """See the top of this file. `config_digest` may be set anew after a reload; `runs_ms`: the cluster's."""

    def __init__(
        self,
        me: NodeId,
        paths: Sequence[PathAddresses],
        keyring: Keyring,
        *,
        heartbeat: Heartbeat,
        config_digest: str,
        version: str,
        clock_ms: Callable[[], Instant],
        on_event: Callable[[Event], None],
        runs_ms: int = 0,
        guests: Mapping[NodeId, Mapping[PathId, Address]] = MappingProxyType({}),
    ) -> None:
        assert max(len(config_digest), len(version)) <= MAX_LABEL, (config_digest, version)
        self.me, self.config_digest = me, config_digest
        self.text_digest = ""  # of the same configuration, as released agents count it: by its bytes
        self.incarnation = secrets.randbits(INCARNATION_BITS)
        self.keyring, self._heartbeat, self._version = keyring, heartbeat, version
        self._clock_ms, self._on_event, self._runs_ms = clock_ms, on_event, runs_ms
        self.on_aside: Callable[[NodeId, Aside], None] = lambda _sender, _aside: None
        self._tally = Tally()
        mine = sorted((path for path in paths if me in path.addresses), key=lambda path: path.priority)
        self._paths = {path.name: path for path in mine}
        names = dict.fromkeys(node for path in mine for node in path.addresses if node != me)
        self._peers = {name: self._peer(name) for name in names}
        self._guests = {
            name: {path: addresses[path] for path in self._paths if path in addresses}
            for name, addresses in guests.items()
        }
        self._guest_boxes = {name: self._outbox(name, partial(list, self._guests[name])) for name in guests}
        opener = Opener(keyring, me, [*names, *guests])
        self._heartbeats = Heartbeats(
            self._paths,
            me,
            {name: peer.session for name, peer in self._peers.items()},
            sealer=Sealer(keyring, me, self.incarnation),
            opener=opener,
            interval_ms=heartbeat.interval_ms,
            clock_ms=clock_ms,
            compose=self._compose,
            on_heard=self._heartbeat_heard,
            tally=self._tally,
        )
        self._inbox = Inbox(
            me,
            keyring,
            opener,
            handshake_s=heartbeat.dead_after_ms / 2_000,
            deliver=self._letter_heard,
            tally=self._tally,
        )
        self._report: Report | None = None
        self._riding = NO_REPORT  # the report, encoded, if it is short enough for heartbeats
        self._leaving = False

    async def run(self) -> None:
        """Speak and listen until cancelled; OSError at once if a port is taken by another program."""
        with contextlib.ExitStack() as stack:
            listeners = {  # first: these are refused while another agent has the port
                name: stack.enter_context(sockets.listener(path.addresses[self.me], path.port))
                for name, path in self._paths.items()
            }
            self._heartbeats.open(stack)
            async with asyncio.TaskGroup() as group:
                for name, path in self._paths.items():
                    peers = [address for node, address in path.addresses.items() if node != self.me]
                    callers = [each[name] for each in self._guests.values() if name in each]
                    remotes = frozenset(map(str, (*peers, *callers)))
                    group.create_task(self._inbox.accept(name, listeners[name], remotes, group))
                for name, ear in self._heartbeats.ears(stack):
                    group.create_task(self._heartbeats.listen(name, ear))
                for outbox in (*(peer.outbox for peer in self._peers.values()), *self._guest_boxes.values()):
                    group.create_task(outbox.run())
                group.create_task(self._heartbeats.beat())

    def deafen(self, path: PathId, for_ms: int) -> None:
        """Have a comm path count as down for so long, but where a peer is heard on no other."""
        # A heartbeat that is only late mustn't end it, and most of a grant's time must be left.
        needed_after_ms = max(3 * self._heartbeat.interval_ms // 2, self._heartbeat.dead_after_ms // 4)
        self._heartbeats.deafen(path, later(self._clock_ms(), for_ms), needed_after_ms)

    def publish(self, report: Report) -> None:
        """Say this on heartbeats from now on, and one goes out at once on every path."""
        encoded = encode_report(report)
        short = len(bytes(encoded)) <= MAX_REPORT_BYTES
        self._report, self._riding = report, encoded if short else NO_REPORT
        self._heartbeats.send_everywhere()
        if not short:
            for peer in self._peers.values():
                if peer.session.routes(self._clock_ms()):  # the others get it once they are heard
                    self._post_report(peer)

    def send(self, to: NodeId, message: Message) -> None:
        """Say this by the best comm path that is up; counted and lost if none is."""
        self._peers[to].outbox.put(message)

    def why_no_aside(self, to: NodeId) -> str:
        """Why nothing can be said aside to this node; empty if it can, or if it is a guest: nobody knows."""
        if to in self._guests:
            return ""
        peer = self._peers[to]
        if not peer.session.routes(self._clock_ms()):
            return "it isn't heard"
        if (info := peer.info) is None or info.vocabulary < KINDS[Question]:
            return "its agent is an older version, which doesn't answer this"
        return ""

    def say_aside(self, to: NodeId, aside: Aside) -> None:
        """Say this by the best comm path that is up, once nothing else waits; counted and lost if none is."""
        box = self._guest_boxes.get(to)
        (self._peers[to].outbox if box is None else box).put_aside(aside)

    async def goodbye(self) -> None:
        """Tell every peer that this agent ends cleanly; takes 60 ms. Then cancel `run`."""
        self._leaving = True
        for _ in range(_GOODBYES):
            self._heartbeats.send_everywhere()
            await asyncio.sleep(_GOODBYE_PAUSE_S)

    def path_stats(self) -> dict[NodeId, tuple[PathStats, ...]]:
        """Every comm path to every peer, by priority."""
        at = self._clock_ms()
        return {
            name: tuple(
                PathStats(
                    name=path,
                    priority=self._paths[path].priority,
                    local=str(self._paths[path].addresses[self.me]),
                    remote=str(self._paths[path].addresses[name]),
                    rtt_ms=session.rtt_ms,
                    loss_percent=session.loss_percent(at),
                )
                for path, session in peer.session.paths.items()
            )
            for name, peer in self._peers.items()
        }

    def peer_info(self) -> dict[NodeId, PeerInfo]:
        """What the peers heard so far say of their agents; one configuration has one digest here."""
        return {
            name: replace(info, config_digest=self.config_digest) if self._counts_bytes(peer) else info
            for name, peer in self._peers.items()
            if (info := peer.info) is not None
        }

    @property
    def key_ids(self) -> tuple[bytes, ...]:
        """Of the cluster keys in force here; the first seals."""
        return self.keyring.ids

    def why_not(self, keyring: Keyring) -> list[str]:
        """What speaks against putting these keys in force: the peers heard now that couldn't follow."""
        at = self._clock_ms()
        heard = {
            name: info.keys
            for name, peer in self._peers.items()
            if (info := peer.info) is not None and info.keys and peer.session.routes(at)
        }
        return objections(keyring, self.keyring, heard)

    def use_keys(self, keyring: Keyring) -> None:
        """Seal and open with these from the next datagram on; no connection outlives a key dropped."""
        dropped = set(self.keyring.ids) - set(keyring.ids)
        self.keyring.become(keyring)
        if dropped:
            self._inbox.hang_up()
            for outbox in (*(peer.outbox for peer in self._peers.values()), *self._guest_boxes.values()):
                outbox.hang_up()
        self._heartbeats.send_everywhere()

    def counters(self) -> CommCounters:
        """Heartbeats and drops since this agent started."""
        return self._tally.counters()

    def _peer(self, name: NodeId) -> _Peer:
        session = PeerSession(
            self._heartbeat, [path.name for path in self._paths.values() if name in path.addresses]
        )
        return _Peer(session, self._outbox(name, lambda: session.routes(self._clock_ms())))

    def _outbox(self, name: NodeId, routes: Callable[[], list[PathId]]) -> PeerOutbox:
        def dial(path: PathId) -> Awaitable[Channel]:
            return self._dial(name, path)

        within_ms = self._heartbeat.dead_after_ms
        return PeerOutbox(dial, routes, self._clock_ms, within_ms=within_ms, tally=self._tally)

    def _counts_bytes(self, peer: _Peer) -> bool:
        """Does a released agent have the same file? It takes what it hears for another one unless told so."""
        return peer.heard is not None and peer.heard[1].config_digest == self.text_digest

    def _compose(
        self, name: NodeId, sequence: int, challenge: bytes, echoes: tuple[Echoed, ...]
    ) -> HeartbeatFrame:
        peer = self._peers[name]
        return HeartbeatFrame(
            sequence=sequence,
            challenge=challenge,
            echoes=echoes,
            leaving=self._leaving,
            version=self._version,
            config_digest=self.text_digest if self._counts_bytes(peer) else self.config_digest,
            known=peer.known,
            revision=self._report.revision if self._report is not None else None,
            report=self._riding,
            keys=self.keyring.ids,
            vocabulary=NEWEST,
            runs_ms=self._runs_ms,
            opens=max(self.keyring.wire),
        )

    def _heartbeat_heard(self, heard: HeartbeatHeard, frame: HeartbeatFrame) -> None:
        if heard.answers is None:
            # It proves no life, but my next heartbeat may echo it: whoever is promised something must know.
            self._on_event(heard)
            return
        name, incarnation, at = heard.peer, heard.incarnation, heard.at
        peer = self._peers[name]
        peer.heard = incarnation, frame
        if not frame.leaving:
            self._on_event(heard)
        if frame.revision is not None and self._is_news(peer, incarnation, frame.revision):
            self._report_on_heartbeat(name, peer, incarnation, frame=frame, at=at)
        if frame.leaving:
            peer.session.leave()
            self._on_event(PeerLeft(at, name, incarnation))
        elif self._report is not None and frame.known != Known(self.incarnation, self._report.revision):
            self._remind(peer, at)

    def _report_on_heartbeat(
        self, name: NodeId, peer: _Peer, incarnation: int, *, frame: HeartbeatFrame, at: Instant
    ) -> None:
        try:
            report = decode_report(frame)
        except BadDatagram as bad:  # the heartbeat counted all the same: its sender lives
            self._tally.drop(bad.reason)
            return
        if report is not None:
            self._report_heard(name, peer, incarnation, report=report, at=at)

    def _letter_heard(self, name: NodeId, incarnation: int, content: Letter | UnreadableLetter) -> None:
        """Raises BadDatagram for a letter of another life than the present one: it isn't acknowledged."""
        if name in self._guests:
            if not isinstance(content, Question | Told):
                raise BadDatagram(DropReason.SENDER)
            self.on_aside(name, content)
            return
        peer, at = self._peers[name], self._clock_ms()
        if incarnation != peer.session.incarnation:
            raise BadDatagram(DropReason.OLD_LIFE)  # if it is a new one, it is said once more
        if isinstance(content, UnreadableLetter):
            self._tally.drop(CommTrouble.UNREADABLE)
            if content.request:
                text = f"{self.me}'s agent (version {self._version}) can't do this: install the same version"
                peer.outbox.put(Reply(request=content.request, accepted=False, text=text))
        elif isinstance(content, Question | Told):
            self.on_aside(name, content)
        elif not isinstance(content, Report):
            self._on_event(MessageHeard(at, name, content))
        elif peer.session.left:
            self._tally.drop(DropReason.OLD_LIFE)
        elif self._is_news(peer, incarnation, content.revision):
            self._report_heard(name, peer, incarnation, report=content, at=at)

    def _report_heard(
        self, name: NodeId, peer: _Peer, incarnation: int, *, report: Report, at: Instant
    ) -> None:
        peer.known = Known(incarnation, report.revision)
        self._on_event(ReportHeard(at, name, incarnation, report))

    @staticmethod
    def _is_news(peer: _Peer, incarnation: int, revision: int) -> bool:
        known = peer.known
        return known is None or known.incarnation != incarnation or known.revision < revision

    def _remind(self, peer: _Peer, at: Instant) -> None:
        """The peer doesn't know my newest report: say a long one again, if that isn't under way."""
        patience_ms = self._heartbeat.dead_after_ms // 2
        if self._riding == NO_REPORT and (peer.posted_at is None or at - peer.posted_at >= patience_ms):
            self._post_report(peer)

    def _post_report(self, peer: _Peer) -> None:
        assert self._report is not None
        peer.posted_at = self._clock_ms()
        peer.outbox.put_report(self._report)

    async def _dial(self, peer: NodeId, path: PathId) -> Channel:
        setup, guest = self._paths[path], self._guests.get(peer)
        address, opens = (
            (setup.addresses[peer], self._peers[peer].session.opens)
            if guest is None
            else (guest[path], max(self.keyring.wire))  # no agent that knows of guests opens less
        )
        ends = Ends(self.me, peer, path, self.incarnation)
        with contextlib.ExitStack() as undo:
            sock = undo.enter_context(sockets.outgoing(setup.addresses[self.me]))
            loop = asyncio.get_running_loop()
            await loop.sock_connect(sock, (str(address), setup.port))
            reader, writer = await asyncio.open_connection(sock=sock)
            undo.callback(writer.transport.abort)
            channel = await greet(reader, writer, self.keyring, ends=ends, opens=opens)
            undo.pop_all()
            return channel
