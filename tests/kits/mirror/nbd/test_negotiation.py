"""Tests that each operation of an NBD client session succeeds or raises a clear error within its timeout."""

import asyncio
import socket
import struct
from typing import Literal

import pytest

from recovery_kits.mirror.nbd.negotiation import negotiate
from recovery_kits.mirror.nbd.protocol import Flag, NbdError
from tests.kits.mirror.nbd_servers import (
    ACK,
    GREETING,
    IMAGE_BYTES,
    REFUSED_UNKNOWN,
    NbdSandbox,
    export_info,
    handshake_end,
    option_reply,
    scripted_server,
)
from tests.support.ports import free_port

LONG_TIMEOUT_S, SHORT_TIMEOUT_S = 20.0, 0.3


async def negotiation_with(
    script: bytes, *, timeout_s: float = LONG_TIMEOUT_S, then: Literal["close", "silence", "repeat"] = "close"
) -> None:
    with scripted_server(script, then=then) as port:
        (await negotiate("127.0.0.1", port, "dir1", timeout_s=timeout_s)).close()


def test_session_negotiates_export_and_reads_any_range(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        await place.server(leg).start()
        async with await negotiate("127.0.0.1", leg.port, "dir1", timeout_s=LONG_TIMEOUT_S) as session:
            assert session.size_bytes == IMAGE_BYTES
            assert (session.flags, session.sector_bytes) == (Flag.HAS_FLAGS, 512)
            image = place.image.read_bytes()
            for offset, length in (
                (0, 4_096),
                (511, 2),
                (1_000, 2_500_000),
                (IMAGE_BYTES, 0),
                (0, IMAGE_BYTES),
            ):
                assert await session.read(offset, length) == image[offset : offset + length]

    asyncio.run(scenario())


def test_rewrite_leaves_disk_content_unchanged(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        await place.server(leg).start()
        before = place.image.read_bytes()
        async with await negotiate("127.0.0.1", leg.port, "dir1", timeout_s=LONG_TIMEOUT_S) as session:
            await session.rewrite(4_096, 4_096)
            assert await session.read(0, 4_096) == before[:4_096], "the line is in order"
        assert place.image.read_bytes() == before

    asyncio.run(scenario())


def test_detached_socket_is_at_message_boundary_with_linger_zero(place: NbdSandbox) -> None:
    async def scenario() -> socket.socket:
        leg = place.export()
        await place.server(leg).start()
        session = await negotiate("127.0.0.1", leg.port, "dir1", timeout_s=LONG_TIMEOUT_S)
        await session.read(0, 512)
        sock = session.detach(user_timeout_ms=5_000)
        session.close()
        with pytest.raises(NbdError, match="the session is closed"):
            await session.read(0, 512)
        return sock

    with asyncio.run(scenario()) as sock:
        assert sock.getblocking()
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 5_000
        assert struct.unpack("ii", sock.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8)) == (1, 0)
        sock.settimeout(LONG_TIMEOUT_S)
        sock.sendall(struct.pack(">IHHQQI", 0x25609513, 0, 0, 77, 512, 512))
        found = b""
        while len(found) < 16 + 512:
            found += sock.recv(16 + 512 - len(found))
        assert found == struct.pack(">IIQ", 0x67446698, 0, 77) + (1).to_bytes(4, "big") * 128


def test_server_without_the_guarantees_of_a_replica_is_refused() -> None:
    with pytest.raises(NbdError, match="does not guarantee durable writes"):
        asyncio.run(negotiation_with(GREETING + export_info(IMAGE_BYTES) + option_reply(ACK)))


def test_server_refuses_unknown_export(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        await place.server(leg).start()
        with pytest.raises(
            NbdError, match=rf"^127\.0\.0\.1:{leg.port}/dir2: the disk server refused access to its disk: "
        ):
            await negotiate("127.0.0.1", leg.port, "dir2", timeout_s=LONG_TIMEOUT_S)

    asyncio.run(scenario())


def test_refused_connection_reports_os_error() -> None:
    with pytest.raises(NbdError, match="Connection refused") as caught:
        asyncio.run(negotiate("127.0.0.1", free_port(), "dir1", timeout_s=LONG_TIMEOUT_S))
    assert caught.value.errno != 0


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (b"", "closed the connection"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "not an NBD server"),
        (
            b"NBDMAGIC\x00\x00\x42\x02\x81\x86\x12\x53" + bytes(136),
            "not an NBD server that uses the newstyle",
        ),
        (GREETING[:17], "closed the connection"),
        (GREETING[:16] + b"\x00\x00", "too old"),
        (GREETING, "closed the connection"),
        (GREETING + bytes(20), "an invalid reply to an NBD handshake option"),
        (
            GREETING + struct.pack(">QIII", 0x3E889045565A9, 6, ACK, 0),
            "an invalid reply to an NBD handshake option",
        ),
        (GREETING + option_reply(ACK), "did not report the size of its disk"),
        (GREETING + export_info(4_096)[:-1], "closed the connection"),
        (GREETING + option_reply(3, b"\x00\x00" + bytes(8)), "has 10 bytes instead of 12"),
        (GREETING + option_reply(3, b"\x00\x00" + bytes(900)), "has 902 bytes instead of 12"),
        (GREETING + export_info(1 << 63), "invalid export size of 9223372036854775808 bytes"),
        (GREETING + option_reply(3, b"x"), "closed the connection"),
        (
            GREETING + option_reply(REFUSED_UNKNOWN, b"\xff" * 4_000),
            "refused access to its disk: '\N{REPLACEMENT CHARACTER}{200}'",
        ),
        (GREETING + option_reply(ACK, length=4_097), "reply has 4097 bytes"),
        (GREETING + option_reply(3, length=0xFFFFFFFF), "reply has 4294967295 bytes"),
        (GREETING + 40 * export_info(4_096), "32 replies"),
    ],
)
def test_malformed_server_handshake_raises_descriptive_error(script: bytes, reason: str) -> None:
    with pytest.raises(NbdError, match=rf"^127\.0\.0\.1:\d+/dir1: .*{reason}"):
        asyncio.run(negotiation_with(script))


@pytest.mark.parametrize(
    "script", [b"", GREETING, GREETING + export_info(4_096), GREETING + export_info(4_096)[:9]]
)
def test_negotiation_with_silent_server_times_out(script: bytes) -> None:
    with pytest.raises(NbdError, match=r"no response within 0\.3 s"):
        asyncio.run(negotiation_with(script, timeout_s=SHORT_TIMEOUT_S, then="silence"))


def test_negotiation_with_trickling_server_times_out() -> None:
    with pytest.raises(NbdError, match=r"no response within 0\.3 s"):
        asyncio.run(negotiation_with(b"N", timeout_s=SHORT_TIMEOUT_S, then="repeat"))


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (b"", "closed the connection"),
        (bytes(16), "an invalid reply to an NBD read or write request"),
        (
            struct.pack(">IIQ", 0x67446698, 0, 2) + bytes(512),
            "an invalid reply to an NBD read or write request",
        ),
        (struct.pack(">IIQ", 0x67446698, 5, 1), "cannot read 512 bytes at offset 1024: Input/output error"),
        (struct.pack(">IIQ", 0x67446698, 0, 1) + bytes(511), "closed the connection"),
    ],
)
def test_failed_read_closes_session(reply: bytes, reason: str) -> None:
    async def scenario() -> None:
        with scripted_server(GREETING + export_info(4_096) + handshake_end() + reply) as port:
            session = await negotiate("127.0.0.1", port, "dir1", timeout_s=LONG_TIMEOUT_S)
            with pytest.raises(NbdError, match=reason):
                await session.read(1_024, 512)
            with pytest.raises(NbdError, match="the session is closed"):
                await session.read(0, 512)

    asyncio.run(scenario())


def test_cancelled_read_closes_session() -> None:
    async def scenario() -> None:
        with scripted_server(GREETING + export_info(4_096) + handshake_end(), then="silence") as port:
            session = await negotiate("127.0.0.1", port, "dir1", timeout_s=LONG_TIMEOUT_S)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await session.read(0, 512)
            with pytest.raises(NbdError, match="the session is closed"):
                await session.read(0, 512)

    asyncio.run(scenario())
