"""The in-memory network, with the sockets on which the real comm layer runs.

A host with the number N has every address whose last byte is N. The other bytes select the comm path.
"""

import asyncio
import contextvars
import errno
import selectors
import socket
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import Any

from tests.support.virtual_cluster.kernel import Loop, Process, current_process, current_program

ARBITER = "arbiter"  # the name under which the arbiter appears in links
RETRANSMIT_S = 0.2
SEGMENT_BYTES = 1_460
MTU_BYTES = 9_001
_FREEBIND, _MTU = (socket.IPPROTO_IP, 15), (socket.IPPROTO_IP, 14)
Address = tuple[str, int]


@dataclass
class Link:
    """The properties of one direction between two hosts, on all comm paths. A scenario may change them."""

    delay_s: tuple[float, float] = (0.000_2, 0.001)
    loss: float = 0.0  # A lost TCP segment is retransmitted.
    duplication: float = 0.0
    max_bytes: int = 65_535  # Larger datagrams and segments are dropped.
    passes_tcp: bool = True
    is_cut: bool = False
    cut_prefixes: tuple[str, ...] = ()  # Packets to the addresses that start with one of these are lost.


class Network:
    """The links between the hosts and to the arbiter."""

    def __init__(self, loop: Loop, random: Random, names: Iterable[str]) -> None:
        self.loop, self.random, self.names = loop, random, list(names)
        self.powered = set[str]()
        self.cut_paths = set[int]()  # the numbers of the comm paths that are down for all hosts
        self.bound = defaultdict[tuple[int, Address], list["Socket"]](list)
        self.ports = count(40_000)
        self._links = defaultdict[tuple[str, str], Link](Link)

    def link(self, source: str, target: str) -> Link:
        """Return the link from `source` to `target`. Each is a host's name or ARBITER."""
        return self._links[source, target]

    def configure(self, **properties: Any) -> None:
        """Set properties of `Link` on all links between hosts."""
        for source in self.names:
            for target in self.names:
                self._links[source, target] = Link(**vars(self.link(source, target)) | properties)

    def cut(self, source: str, target: str, *, one_way: bool = False) -> None:
        self.link(source, target).is_cut = True
        if not one_way:
            self.link(target, source).is_cut = True

    def isolate(self, name: str) -> None:
        """Cut a host off from all other hosts and from the arbiter."""
        for other in (*self.names, ARBITER):
            self.cut(name, other)

    def heal(self) -> None:
        """Restore the default properties of every link and comm path."""
        self._links.clear()
        self.cut_paths.clear()

    def host_of(self, address: str) -> str:
        """Return the name of the host that has `address`, or "" if there is none."""
        number = address.rpartition(".")[2]
        is_known = address.startswith("10.") and 0 < int(number) <= len(self.names)
        return self.names[int(number) - 1] if is_known else ""

    def transit_s(self, source: Address, target: Address, size: int, *, tcp: bool) -> float | None:
        """Return the time that a packet takes, or None if it is lost."""
        receiver = self.host_of(target[0])
        link = self.link(self.host_of(source[0]), receiver)
        is_cut = link.is_cut or target[0].startswith(link.cut_prefixes)
        if is_cut or size > link.max_bytes or receiver not in self.powered:
            return None
        if (tcp and not link.passes_tcp) or int(target[0].split(".")[2]) in self.cut_paths:
            return None
        return None if link.loss and self.random.random() < link.loss else self.random.uniform(*link.delay_s)

    def later(self, delay_s: float, callback: Callable[..., object], *arguments: object) -> None:
        self.loop.call_later(delay_s, callback, *arguments, context=contextvars.Context())


class Socket(asyncio.Transport):
    """A UDP or TCP socket of a virtual process. A connected TCP socket is also its own asyncio transport."""

    def __init__(
        self,
        family: int = socket.AF_INET,
        kind: int = socket.SOCK_STREAM,
        *_: int,
        owner: Process | None = None,
    ) -> None:
        super().__init__()
        if family not in {socket.AF_INET, socket.AF_UNIX}:
            raise OSError(errno.EAFNOSUPPORT, "the virtual cluster supports only IPv4")
        self._process = owner or current_process()
        self._host, self._kind = self._process.host, kind
        self._network = self._host.cluster.network
        self._address: Address = ("", 0)
        self._remote: Address | None = None
        self._binds_freely, self._is_closed = False, not self._process.is_alive
        self._segment_bytes = SEGMENT_BYTES
        self.datagrams = deque[tuple[bytes, Address]]()
        self._reader: Callable[[], object] | None = None
        self._backlog: deque[Socket] | None = None
        self._peer: Socket | None = None
        self._protocol: asyncio.Protocol | None = None
        self._unsent, self._unread = deque[bytes](), list[bytes]()  # Empty bytes mark the end of the stream.
        self._process.files[self] = None

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def setblocking(self, _blocking: bool) -> None:
        """Do nothing, because no virtual socket blocks."""

    def setsockopt(self, level: int, option: int, value: Any) -> None:
        self._binds_freely |= (level, option) == _FREEBIND
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_MAXSEG):
            self._segment_bytes = value
        elif (level, option) == (socket.IPPROTO_IP, socket.IP_MULTICAST_IF):
            self._require_local(socket.inet_ntoa(value))

    def getsockopt(self, level: int, option: int) -> int:
        assert (level, option) == _MTU, (level, option)
        return MTU_BYTES

    def _require_local(self, address: str) -> None:
        if self._network.host_of(address) != self._host.name:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")

    def bind(self, address: Address) -> None:
        if not self._binds_freely:
            self._require_local(address[0])
        self._address = address[0], address[1] or next(self._network.ports)
        if address[1] and not self._is_closed:
            self._network.bound[self._kind, address].append(self)

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._process.files.pop(self, None)
        with suppress(ValueError):
            self._network.bound.get((self._kind, self._address), []).remove(self)
        if self._peer is not None and self._host.is_on:
            self._enqueue(b"")
        if self._protocol is not None:
            self._network.loop.call_soon(self._protocol.connection_lost, None)

    # UDP

    def connect(self, address: Address) -> None:
        self._remote = address

    def sendto(self, data: bytes, address: Address | str) -> None:
        if self._is_closed:
            return
        if isinstance(address, str):
            self._host.notify_systemd(data.decode())
            return
        network = self._network
        link = network.link(self._host.name, network.host_of(address[0]))
        for _ in range(2 if link.duplication and network.random.random() < link.duplication else 1):
            if (delay_s := network.transit_s(self._address, address, len(data), tcp=False)) is not None:
                network.later(delay_s, self._deliver_datagram, bytes(data), address)

    def _deliver_datagram(self, data: bytes, address: Address) -> None:
        for receiver in reversed(self._network.bound[socket.SOCK_DGRAM, address]):
            if receiver._remote in {None, self._address}:
                receiver.datagrams.append((data, self._address))
                receiver._read_datagrams()
                return

    def on_readable(self, reader: Callable[[], object] | None) -> None:
        self._reader, self._reader_context = reader, contextvars.copy_context()
        if self.datagrams:
            self._network.later(0, self._read_datagrams)
        self._announce_connection()

    def _read_datagrams(self) -> None:
        for _ in range(len(self.datagrams)):
            if self._reader is not None and not self._is_closed:
                self._reader_context.run(self._reader)

    def recvfrom(self, size: int) -> tuple[bytes, Address]:
        if not self.datagrams:
            raise BlockingIOError
        data, source = self.datagrams.popleft()
        return data[:size], source

    def recvfrom_into(self, buffer: memoryview) -> tuple[int, Address]:
        data, source = self.recvfrom(len(buffer))
        buffer[: len(data)] = data
        return len(data), source

    # TCP

    def listen(self, _backlog: int) -> None:
        self._backlog = deque()

    def _announce_connection(self) -> None:
        if self._backlog and self._reader is not None:
            self._reader_context.run(self._reader)

    def accept(self) -> tuple[Socket, Address]:
        assert self._backlog is not None
        accepted = self._backlog.popleft()
        assert accepted._peer is not None
        return accepted, accepted._peer._address

    async def open_connection(self, address: Address) -> None:
        network = self._network
        while True:
            there = network.transit_s(self._address, address, 0, tcp=True)
            back = network.transit_s(address, self._address, 0, tcp=True)
            if there is not None and back is not None:
                break
            await asyncio.sleep(1.0)  # Linux retransmits a SYN after a second.
        await asyncio.sleep(there + back)
        for listener in network.bound[socket.SOCK_STREAM, address]:
            if listener._backlog is not None and not self._is_closed:
                self._peer = peer = Socket(owner=listener._process)
                peer._address, peer._peer = address, self
                listener._backlog.append(peer)
                listener._announce_connection()
                return
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    def attach(self, protocol: asyncio.Protocol) -> None:
        if self._is_closed:
            raise OSError(errno.EBADF, "Bad file descriptor")
        self._protocol = protocol
        protocol.connection_made(self)
        for data in self._unread:
            self._receive(data)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self._is_closed:
            self._enqueue(bytes(data))

    def is_closing(self) -> bool:
        return self._is_closed

    def abort(self) -> None:
        self.close()

    def shutdown(self, _how: int) -> None:
        self.close()

    def pause_reading(self) -> None:
        """Do nothing, because the stream's buffer is unlimited."""

    def resume_reading(self) -> None:
        """Do nothing, because reading is never paused."""

    def _enqueue(self, data: bytes) -> None:
        self._unsent.append(data)
        if len(self._unsent) == 1:
            self._transmit()

    def _transmit(self) -> None:
        assert self._peer is not None
        size = min(len(self._unsent[0]), self._segment_bytes, self._peer._segment_bytes)
        if (
            delay_s := self._network.transit_s(self._address, self._peer._address, size, tcp=True)
        ) is not None:
            self._network.later(delay_s, self._arrive)
        elif not self._is_closed:
            self._network.later(RETRANSMIT_S, self._transmit)

    def _arrive(self) -> None:
        assert self._peer is not None
        if self._peer._is_closed:  # The peer's kernel responds with a reset.
            self._unsent.clear()
            self.close()
            return
        self._peer._receive(self._unsent.popleft())
        if self._unsent:
            self._transmit()

    def _receive(self, data: bytes) -> None:
        if self._protocol is None:
            self._unread.append(data)
        elif data:
            self._protocol.data_received(data)
        else:
            self._protocol.eof_received()


class Selector(selectors.BaseSelector):
    """The selector with which a blocking program waits for datagrams."""

    POLL_INTERVAL_S = 0.01

    def __init__(self) -> None:
        self._keys: dict[Any, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._keys.setdefault(fileobj, selectors.SelectorKey(fileobj, -1, events, data))

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._keys.pop(fileobj)

    def get_map(self) -> dict[Any, selectors.SelectorKey]:
        return self._keys

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not any(sock.datagrams for sock in self._keys):
            current_program().sleep(self.POLL_INTERVAL_S if timeout is None else min(timeout + 1e-6, 0.01))
        return [(key, selectors.EVENT_READ) for sock, key in self._keys.items() if sock.datagrams]
