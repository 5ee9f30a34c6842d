"""Tests for the disk server's request handling, on a fake disk whose operations complete in any order."""

import errno
import os
import random
import select
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.nbd.protocol import DISCONNECT, FLUSH, READ, REPLY, REQUEST, WRITE
from recovery_kits.mirror.server import transmission
from recovery_kits.mirror.server.direct_disk import Buffer
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.handshake import parse_go
from recovery_kits.mirror.server.transmission import MAX_REQUESTS, Transmission

SECTOR = 4_096


@dataclass
class Operation:
    tag: int
    buffer: Buffer
    offset: int
    length: int
    write: bool


class Disk:
    """A fake `DirectDisk` on which an operation takes effect only when the test completes it."""

    sector_bytes = SECTOR

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes, self.content = size_bytes, bytearray(size_bytes)
        self.in_flight, self._results = list[Operation](), list[tuple[int, int]]()
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK)

    def fileno(self) -> int:
        return self._eventfd

    def queue(self, tag: int, buffer: Buffer, offset: int, length: int, *, write: bool) -> None:
        assert offset % SECTOR == length % SECTOR == 0
        self.in_flight.append(Operation(tag, buffer, offset, length, write))

    def submit(self) -> None:
        pass

    def complete(self, index: int = 0, error: int = 0) -> None:
        operation = self.in_flight.pop(index)
        extent, memory = slice(operation.offset, operation.offset + operation.length), operation.buffer.view
        if not error and operation.write:
            self.content[extent] = memory[: operation.length]
        elif not error:
            memory[: operation.length] = self.content[extent]
        self._results.append((operation.tag, -error or operation.length))
        os.eventfd_write(self._eventfd, 1)

    def reap(self) -> list[tuple[int, int]]:
        os.eventfd_read(self._eventfd)
        results, self._results = self._results, []
        return results


class IdleError(Exception):
    """Raised to leave the server's loop when the server would block waiting for events."""


class Poll:
    """A poll object that raises `IdleError` instead of blocking."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self.register = self._poll.register

    def poll(self, timeout_ms: float | None) -> list[tuple[int, int]]:
        if not (events := self._poll.poll(0)) and timeout_ms != 0:
            raise IdleError
        return events


class Client:
    """An NBD client and the server's `Transmission`, which run in turns in a single thread."""

    def __init__(self, stack: ExitStack, mode: str, *, in_order: bool, size_bytes: int) -> None:
        self.sock, theirs = map(stack.enter_context, socket.socketpair())
        self.sock.setblocking(False)
        self.disk = Disk(size_bytes)
        stack.callback(os.close, self.disk.fileno())
        here = ("127.0.0.1",)
        export = Export(name="dir1", device="/dev/test", peers=here, listen=here, port=1, mode=mode)
        self._server = Transmission(theirs, self.disk, export, replies_in_order=in_order)
        self._server._poll = Poll()
        self._server._poll.register(self.disk.fileno(), select.POLLIN)
        self.unsent, self._received, self._read_lengths = bytearray(), bytearray(), list[int]()
        # Maps each cookie to the data or an errno, in order of arrival.
        self.replies = dict[int, bytes | int]()
        self.ended, self.reads_replies = False, True

    def request(self, command: int, offset: int = 0, data: bytes = b"", *, length: int = 0) -> int:
        cookie = len(self._read_lengths)
        self._read_lengths.append(length)
        self.unsent += REQUEST.pack(protocol.REQUEST_MAGIC, 0, command, cookie, offset, length or len(data))
        self.unsent += data
        return cookie

    def settle(self) -> None:
        """Run the server until it makes no more progress."""
        while True:
            moved = self._exchange()
            try:
                self._server.run()
                self.ended = True
            except IdleError:
                pass
            if not self._exchange() and not moved:
                return

    def complete(self, index: int = 0, error: int = 0) -> None:
        self.disk.complete(index, error)
        self.settle()

    def _exchange(self) -> bool:
        readable, writable, _ = select.select([self.sock] * self.reads_replies, [self.sock], [], 0)
        sent = self.sock.send(self.unsent) if writable and self.unsent else 0
        del self.unsent[:sent]
        self._received += self.sock.recv(1 << 20) if readable else b""
        while len(self._received) >= REPLY.size:
            _, error, cookie = REPLY.unpack_from(self._received)
            end = REPLY.size + (0 if error else self._read_lengths[cookie])
            if len(self._received) < end:
                break
            assert cookie not in self.replies
            self.replies[cookie] = error or bytes(self._received[REPLY.size : end])
            del self._received[:end]
        return bool(sent or readable)


Connect = Callable[..., Client]


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Iterator[Connect]:
    monkeypatch.setattr(transmission, "_RETRY_INTERVAL_S", 0)
    monkeypatch.setattr("syslog.syslog", lambda _line: None)
    with ExitStack() as stack:

        def connect(mode: str = "sync", *, in_order: bool = False, size_bytes: int = 2 << 20) -> Client:
            return Client(stack, mode, in_order=in_order or mode == "async", size_bytes=size_bytes)

        yield connect


def write_blocks(client: Client, *blocks: int) -> list[int]:
    cookies = [client.request(WRITE, block * SECTOR, b"x" * SECTOR) for block in blocks]
    client.settle()
    return cookies


def test_writes_run_concurrently_and_each_is_acknowledged_only_when_it_completes(connect: Connect) -> None:
    client = connect()
    write_blocks(client, *range(32))
    assert (len(client.disk.in_flight), client.replies) == (32, {})
    client.complete(20)
    assert client.replies == {20: b""}


def test_source_of_earlier_release_receives_replies_in_request_order(connect: Connect) -> None:
    client = connect(in_order=True)
    write_blocks(client, 0, 1)
    client.request(FLUSH)
    client.complete(1)
    assert client.replies == {}
    client.complete(0)
    assert list(client.replies) == [0, 1, 2]


def test_failed_write_is_retried_in_sync_mode_and_holds_back_new_requests(connect: Connect) -> None:
    client = connect()
    write_blocks(client, 0)
    client.complete(error=errno.EIO)
    write_blocks(client, 1)
    assert ([operation.offset for operation in client.disk.in_flight], client.replies) == ([0], {})
    client.complete()
    client.complete()
    assert client.replies == {0: b"", 1: b""}


def test_retries_are_bounded_and_end_without_a_reply(connect: Connect) -> None:
    client = connect()
    write_blocks(client, 0)
    for _ in range(999):
        client.complete(error=errno.EIO)
    with pytest.raises(OSError, match="failed a request 1000 times"):
        client.complete(error=errno.EIO)
    assert client.replies == {}


def test_flush_is_a_barrier_in_async_mode(connect: Connect) -> None:
    client = connect("async")
    write_blocks(client, 0, 1)
    client.request(FLUSH)
    write_blocks(client, 2, 3)
    client.complete(1)
    assert [operation.offset for operation in client.disk.in_flight] == [0]
    client.complete()
    assert [operation.offset for operation in client.disk.in_flight] == [2 * SECTOR, 3 * SECTOR]


def test_error_in_async_mode_ends_the_connection_before_the_next_epoch_starts(connect: Connect) -> None:
    client = connect("async")
    write_blocks(client, 0, 1)
    client.request(FLUSH)
    write_blocks(client, 2)
    client.complete(0, errno.ENOSPC)
    client.complete()
    assert (client.ended, client.disk.in_flight) == (True, [])
    assert client.replies == {0: errno.ENOSPC, 1: b""}


def test_disconnect_waits_for_outstanding_writes(connect: Connect) -> None:
    client = connect()
    write_blocks(client, 0)
    client.request(DISCONNECT)
    client.settle()
    assert not client.ended
    client.complete()
    assert (client.ended, client.replies) == (True, {0: b""})


@pytest.mark.parametrize("length", [SECTOR, 1 << 20])
def test_stalled_disk_stops_the_input_within_a_memory_bound(connect: Connect, length: int) -> None:
    client = connect(size_bytes=64 << 20)
    count = 400 if length == SECTOR else 64
    for number in range(count):
        client.request(WRITE, number * length, bytes(length))
    client.settle()
    assert len(client.disk.in_flight) == min(MAX_REQUESTS, (16 << 20) // length)
    assert client.unsent
    while client.disk.in_flight:
        client.complete()
    assert len(client.replies) == count


def test_client_that_does_not_read_stops_the_input_within_a_memory_bound(connect: Connect) -> None:
    client, completed = connect(size_bytes=64 << 20), 0
    client.reads_replies = False
    for number in range(64):
        client.request(READ, number << 20, length=1 << 20)
    client.settle()
    while client.disk.in_flight:
        client.complete()
        completed += 1
    assert completed <= 21


@pytest.mark.parametrize(
    ("command", "offset", "length"),
    [(READ, 2 << 20, 512), (READ, 0, 0), (WRITE, 0, 33 << 20), (WRITE, (1 << 64) - 512, 512), (4, 0, 512)],
)
def test_invalid_request_ends_the_connection_without_touching_the_disk(
    connect: Connect, command: int, offset: int, length: int
) -> None:
    client = connect()
    client.request(command, offset, length=length)
    with pytest.raises(OSError, match="invalid NBD request"):
        client.settle()
    assert client.disk.in_flight == []


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("seed", range(25))
def test_overlapping_unaligned_requests_take_effect_in_arrival_order(
    connect: Connect, mode: str, seed: int
) -> None:
    chance, client = random.Random(seed), connect(mode, size_bytes=32 * SECTOR)
    model, expected = bytearray(32 * SECTOR), {}
    for _ in range(150):
        unit = chance.choice((512, SECTOR))
        offset, length = chance.randrange(0, 28 * SECTOR, unit), unit * chance.randint(1, 4)
        command = chance.choice((WRITE, WRITE, WRITE, READ, FLUSH))
        if command == WRITE:
            model[offset : offset + length] = data = chance.randbytes(length)
            expected[client.request(WRITE, offset, data)] = b""
        elif command == READ:
            expected[client.request(READ, offset, length=length)] = bytes(model[offset : offset + length])
        else:
            expected[client.request(FLUSH)] = b""
    client.settle()
    while client.disk.in_flight:
        fails = mode == "sync" and chance.random() < 0.2
        client.complete(chance.randrange(len(client.disk.in_flight)), errno.EIO if fails else 0)
    assert client.replies == expected
    assert client.disk.content == model


@given(st.binary(max_size=40), st.lists(st.integers(0, 0xFFFF), max_size=5), st.integers(1, 6))
def test_go_option_parses_exactly_when_it_is_complete(name: bytes, infos: list[int], cut: int) -> None:
    numbers = b"".join(number.to_bytes(2, "big") for number in (len(infos), *infos))
    data = len(name).to_bytes(4, "big") + name + numbers
    assert parse_go(data) == name
    assert parse_go(data[:-cut]) is None
    assert parse_go(data + bytes(cut)) is None
