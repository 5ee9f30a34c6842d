"""Tests for the relay in async mode: write ordering, the backlog bound and the record of unsent writes."""

import asyncio
import os
import signal
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from recovery_kits.mirror.nbd.negotiation import Session
from recovery_kits.mirror.relay.backlog import (
    Backlog,
    LagLimit,
    LagReport,
    WriteRecord,
    is_record_locked,
    read_marked_regions,
)
from recovery_kits.mirror.relay.launcher import RelayLauncher
from tests.kits.mirror.nbd_servers import GREETING, NbdSandbox, export_info, handshake_end
from tests.kits.mirror.relay.helpers import NODE_CREDENTIALS, relay_pids
from tests.support.waiting import on_loop, until, wait_until

pytestmark = pytest.mark.slow

TIMEOUT_S = 20.0
SIZE_BYTES = 8 << 20
READ, WRITE, DISCONNECT, FLUSH = range(4)
FUA = 1
_HEAD = struct.Struct(">IHHQQI")
_REPLY = struct.Struct(">IIQ")


@dataclass
class Target:
    """A server that records its requests one at a time, and replies only while `open` is set."""

    port: int
    open: threading.Event = field(default_factory=threading.Event)
    requests: list[tuple[int, int, bytes]] = field(
        default_factory=list
    )  # Each entry is (command, offset, data).
    fails: bool = False


@contextmanager
def target() -> Iterator[Target]:
    """Run a fake disk server for one client."""

    def exactly(client: socket.socket, length: int) -> bytes:
        data = client.recv(length, socket.MSG_WAITALL) if length else b""
        if len(data) < length:
            raise ConnectionError
        return data

    def serve() -> None:
        try:
            client, _ = listener.accept()
        except OSError:
            return
        with client:
            try:
                client.sendall(GREETING)
                exactly(client, 4)
                _, _, length = struct.unpack(">8sII", exactly(client, 16))
                exactly(client, length)
                client.sendall(export_info(SIZE_BYTES) + handshake_end())
                while True:
                    _, _, command, cookie, offset, length = _HEAD.unpack(exactly(client, _HEAD.size))
                    data = exactly(client, length if command == WRITE else 0)
                    server.requests.append((command, offset, data))
                    if command == DISCONNECT:
                        return
                    server.open.wait()
                    reply = _REPLY.pack(0x67446698, 5 if server.fails else 0, cookie)
                    client.sendall(reply + bytes(length if command == READ else 0))
            except OSError:
                return

    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = Target(listener.getsockname()[1])
        server.open.set()
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield server
        finally:
            server.open.set()
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


class Kernel:
    """A minimal NBD client that uses the relay's socket as the kernel would."""

    def __init__(self, session: Session) -> None:
        self.sock = session.detach(user_timeout_ms=1_000)
        self.sock.settimeout(TIMEOUT_S)
        self.cookie = 0

    def __enter__(self) -> Kernel:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def send_request(
        self, command: int, offset: int = 0, data: bytes = b"", *, flags: int = 0, length: int = 0
    ) -> int:
        self.cookie += 1
        head = _HEAD.pack(0x25609513, flags, command, self.cookie, offset, len(data) or length)
        self.sock.sendall(head + data)
        return self.cookie

    def read_reply(self) -> int:
        magic, number, cookie = _REPLY.unpack(self.sock.recv(_REPLY.size, socket.MSG_WAITALL))
        assert (magic, number) == (0x67446698, 0)
        return int(cookie)

    def execute(self, command: int, offset: int = 0, data: bytes = b"", *, flags: int = 0) -> None:
        assert self.send_request(command, offset, data, flags=flags) == self.read_reply()

    def gets_no_reply(self, timeout_s: float = 0.3) -> bool:
        self.sock.settimeout(timeout_s)
        try:
            return not self.sock.recv(1, socket.MSG_PEEK)
        except TimeoutError:
            return True
        finally:
            self.sock.settimeout(TIMEOUT_S)

    def disconnect(self) -> None:
        """Send NBD_CMD_DISC and close the socket, as the kernel does when a device is disconnected."""
        self.send_request(DISCONNECT)
        self.sock.shutdown(socket.SHUT_RDWR)
        self.sock.close()


def start_relay(
    place: NbdSandbox, port: int, *, max_bytes: int = 1 << 20, max_age_ms: int = 60_000
) -> Kernel:
    """Start an async relay to `port` and return its client. The relay writes its status to
    `place.runtime/behind`.
    """
    directory = place.runtime / "behind"
    directory.mkdir(parents=True)
    relays: RelayLauncher = place.relays(None, (max_bytes, max_age_ms))
    session = asyncio.run(
        relays.open(
            "127.0.0.1", port, "dir1", timeout_s=TIMEOUT_S, user_timeout_ms=5_000, async_directory=directory
        )
    )
    return Kernel(session)


def report(place: NbdSandbox) -> LagReport | None:
    return LagReport.read(place.runtime / "behind/report")


def outstanding(place: NbdSandbox) -> list[tuple[int, int]]:
    return list(read_marked_regions(place.runtime / "behind/record"))


def drained(place: NbdSandbox) -> bool:
    lag_report = report(place)
    return lag_report is not None and lag_report.drained


def test_relay_acknowledges_writes_immediately_and_drains_before_exit(place: NbdSandbox) -> None:
    with target() as far, start_relay(place, far.port) as kernel:
        far.open.clear()
        for number in range(10):
            kernel.execute(WRITE, number * 4_096, bytes([number]) * 4_096)
            kernel.execute(FLUSH)
        wait_until(lambda: (told := report(place)) is not None and told.lag_bytes == 40_960)
        assert outstanding(place) == [(0, 65_535)]
        assert is_record_locked(place.runtime / "behind/record")
        kernel.disconnect()
        far.open.set()
        wait_until(lambda: drained(place))
    assert far.requests[::2] == [(WRITE, number * 4_096, bytes([number]) * 4_096) for number in range(10)]
    assert far.requests[1::2] == [(FLUSH, 0, b"")] * 9
    # The relay holds the record's lock until it exits.
    wait_until(lambda: not is_record_locked(place.runtime / "behind/record"))
    assert outstanding(place) == []


def test_barrier_follows_a_flush_and_a_fua_write_and_no_other_write(place: NbdSandbox) -> None:
    with target() as far, start_relay(place, far.port) as kernel:
        kernel.execute(WRITE, 0, bytes(512))
        kernel.execute(WRITE, 512, bytes(512), flags=FUA)
        kernel.execute(WRITE, 1_024, bytes(512))
        wait_until(lambda: len(far.requests) == 4 and outstanding(place) == [])
        kernel.execute(FLUSH)
        kernel.execute(FLUSH)
        kernel.execute(WRITE, 0, bytes(512))
        kernel.disconnect()
        wait_until(lambda: drained(place))
    assert [command for command, _, _ in far.requests] == [WRITE, WRITE, FLUSH, WRITE, FLUSH, WRITE]


def test_writes_block_at_byte_bound_until_target_catches_up(place: NbdSandbox) -> None:
    with target() as far, start_relay(place, far.port, max_bytes=1 << 20) as kernel:
        far.open.clear()
        for number in range(16):
            kernel.execute(WRITE, number << 16, bytes(1 << 16))
        kernel.send_request(WRITE, 0, bytes(512))
        assert kernel.gets_no_reply()
        wait_until(lambda: (told := report(place)) is not None and told.lag_bytes == 1 << 20)
        far.open.set()
        assert kernel.read_reply() == kernel.cookie
        kernel.disconnect()
        wait_until(lambda: drained(place))


def test_lag_time_bound_blocks_writes_but_not_flushes(place: NbdSandbox) -> None:
    with target() as far, start_relay(place, far.port, max_age_ms=100) as kernel:
        far.open.clear()
        kernel.execute(WRITE, 0, bytes(512))
        wait_until(lambda: (told := report(place)) is not None and told.lag_ms > 100)
        kernel.execute(FLUSH)
        kernel.send_request(WRITE, 0, bytes(512))
        assert kernel.gets_no_reply()
        far.open.set()
        assert kernel.read_reply() == kernel.cookie
        kernel.disconnect()


def test_read_is_ordered_after_preceding_write(place: NbdSandbox) -> None:
    with target() as far, start_relay(place, far.port) as kernel:
        far.open.clear()
        kernel.execute(WRITE, 0, b"x" * 512)
        kernel.send_request(READ, 0, length=512)
        assert kernel.gets_no_reply()
        far.open.set()
        assert kernel.read_reply() == kernel.cookie
        assert kernel.sock.recv(512, socket.MSG_WAITALL) == bytes(512)
        kernel.disconnect()
    assert [command for command, _, _ in far.requests] == [WRITE, READ]


@pytest.mark.parametrize("how", ["relay killed", "disk fails"])
def test_unsent_writes_stay_recorded_and_undrained_after_failure(place: NbdSandbox, how: str) -> None:
    with target() as far, start_relay(place, far.port) as kernel:
        kernel.execute(WRITE, 0, bytes(512))
        wait_until(lambda: outstanding(place) == [])
        far.open.clear()
        kernel.execute(WRITE, 3 << 20, bytes(1 << 17))
        if how == "relay killed":
            (pid,) = relay_pids(place)
            os.kill(pid, signal.SIGKILL)
        else:
            far.fails = True
            far.open.set()
        assert kernel.sock.recv(1) == b""
        # The relay holds the record's lock until it exits.
        wait_until(lambda: not is_record_locked(place.runtime / "behind/record"))
        assert outstanding(place) == [
            (3 << 20, (3 << 20) + 65_535),
            ((3 << 20) + 65_536, (3 << 20) + (1 << 17) - 1),
        ]
        assert not drained(place)


@on_loop
async def test_async_relay_delivers_all_writes_to_real_server_over_tls(place: NbdSandbox) -> None:
    leg = place.export(tls=True, mode="async")
    await place.server(leg, NODE_CREDENTIALS).start()
    directory = place.runtime / "behind"
    directory.mkdir(parents=True)
    relays = place.relays(NODE_CREDENTIALS, (1 << 20, 5_000))
    session = await relays.open(
        "127.0.0.1", leg.port, "dir1", timeout_s=TIMEOUT_S, user_timeout_ms=5_000, async_directory=directory
    )
    assert session.description.partition(" ")[0] == "async"

    def write() -> None:
        for number in range(64):
            kernel.execute(WRITE, number * 8_192, bytes([number + 1]) * 8_192)
            if number % 5 == 0:
                kernel.execute(FLUSH)
        kernel.disconnect()

    with Kernel(session) as kernel:
        await asyncio.to_thread(write)
    await until(lambda: drained(place))
    wanted = b"".join(bytes([number + 1]) * 8_192 for number in range(64))
    assert place.image.read_bytes()[: len(wanted)] == wanted


@settings(max_examples=200)
@given(
    steps=st.lists(
        st.one_of(
            st.tuples(st.just("write"), st.integers(0, 60), st.integers(1, 300_000)),
            st.tuples(st.just("confirm"), st.integers(1, 5), st.just(0)),
            st.tuples(st.just("wait"), st.integers(1, 90), st.just(0)),
        ),
        max_size=60,
    )
)
def test_backlog_stays_bounded_and_record_exact_for_any_event_order(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[str, int, int]]
) -> None:
    path = tmp_path_factory.mktemp("record") / "record"
    bound, now = LagLimit(500_000, 100), 0
    backlog, mine = Backlog(bound, WriteRecord(path, 16 << 20)), list[tuple[int, int, int]]()
    for what, number, length in steps:
        if what == "wait":
            now += number
        elif what == "confirm":
            count = min(number, len(mine))
            for _ in range(count):
                backlog.confirm()
            del mine[:count]
        elif backlog.has_room(length, now):
            backlog.accept(number << 16, length, now)
            mine.append((number << 16, length, now))
        assert backlog.bytes == sum(length for _, length, _ in mine)
        assert len(mine) <= 1 or backlog.bytes <= bound.max_bytes
        assert not mine or mine[-1][2] - mine[0][2] <= bound.max_age_ms
        touched = {
            at >> 16 for offset, length, _ in mine for at in range(offset, offset + length, 1)[:: 1 << 15]
        }
        touched |= {(offset + length - 1) >> 16 for offset, length, _ in mine}
        assert {first >> 16 for first, _ in read_marked_regions(path)} == touched
