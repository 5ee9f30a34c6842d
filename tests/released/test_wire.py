"""Tests that the current code decrypts and decodes the previous release's heartbeats and peer messages."""

import asyncio
import json
import secrets
from pathlib import Path
from typing import Any, cast

import pytest

from agent.comm.channel import Endpoints, client_handshake, server_handshake
from agent.comm.codec import decode_heartbeat, decode_message, decode_report
from agent.comm.keys import Keyring, load
from agent.comm.wire import FrameDecryptor
from agent.core.ids import NodeId, PathId
from tests.released.checkout import PREVIOUS_RELEASE
from tests.released.plain import missing, plain

HERE = Path(__file__).parent


class WireRecording:
    """The recorded peer traffic (wire.json) of the previous release."""

    def __init__(self) -> None:
        self.data: dict[str, Any] = json.loads((HERE / PREVIOUS_RELEASE / "wire.json").read_text())
        self.sender, self.receiver = NodeId(self.data["sender"]), NodeId(self.data["receiver"])
        self.path = PathId(self.data["path"])
        self.connection: dict[str, Any] = self.data["connection"]

    def keyring(self, directory: Path) -> Keyring:
        """Load the keyring from a copy of the key file that the release wrote."""
        file = directory / "cluster.key"
        file.unlink(missing_ok=True)
        file.write_text(self.data["key_file"])
        file.chmod(0o400)
        return load(file)

    def opener(self, directory: Path) -> FrameDecryptor:
        return FrameDecryptor(self.keyring(directory), self.receiver, [self.sender])


class Writer:
    """A fake `asyncio.StreamWriter` that collects the bytes that the current version sends."""

    def __init__(self) -> None:
        self.written = b""

    def write(self, data: bytes) -> None:
        self.written += data

    async def drain(self) -> None:
        pass


def reader(hex_data: str) -> asyncio.StreamReader:
    stream = asyncio.StreamReader()
    stream.feed_data(bytes.fromhex(hex_data))
    stream.feed_eof()
    return stream


def test_released_heartbeats_decrypt_and_decode_without_loss(tmp_path: Path) -> None:
    recorded = WireRecording()
    opener = recorded.opener(tmp_path)
    for heartbeat in recorded.data["heartbeats"]:
        header, body = opener.decrypt_heartbeat(bytes.fromhex(heartbeat["datagram"]), recorded.path)
        assert (header.sender, header.incarnation) == (recorded.sender, recorded.data["incarnation"])
        frame = decode_heartbeat(body)
        assert missing(plain(frame), heartbeat["frame"], heartbeat["what"]) == []
        assert missing(plain(decode_report(frame)), heartbeat["report"], heartbeat["what"]) == []


def test_current_server_accepts_and_decodes_messages_of_released_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replay the recorded client against the current server, whose responses must match byte for byte."""
    recorded = WireRecording()
    connection = recorded.connection
    monkeypatch.setattr(secrets, "token_bytes", lambda _: bytes.fromhex(connection["server_nonce"]))

    async def serve() -> tuple[list[object], bytes]:
        writer, letters = Writer(), list[object]()
        ends, channel = await server_handshake(
            reader(connection["client_said"]), cast(asyncio.StreamWriter, writer), recorded.keyring(tmp_path),
            decryptor=recorded.opener(tmp_path), me=recorded.receiver, path=recorded.path,
        )  # fmt: skip
        assert ends.client == recorded.sender
        for _ in connection["letters"]:
            number, letter = decode_message(await channel.receive())
            letters.append(letter)
            await channel.send(number.to_bytes(8, "big"))
        return letters, writer.written

    letters, said = asyncio.run(serve())
    assert missing(plain(letters), connection["letters"], "letters") == []
    assert said.hex() == connection["server_said"]


def test_current_client_completes_handshake_with_released_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replay the recorded server against the current client, whose handshake must match the recorded one."""
    recorded = WireRecording()
    connection = recorded.connection
    monkeypatch.setattr(secrets, "token_bytes", lambda _: bytes.fromhex(connection["client_nonce"]))

    async def call() -> bytes:
        writer = Writer()
        ends = Endpoints(recorded.sender, recorded.receiver, recorded.path, recorded.data["incarnation"])
        channel = await client_handshake(
            reader(connection["server_said"]),
            cast(asyncio.StreamWriter, writer),
            recorded.keyring(tmp_path),
            endpoints=ends,
        )
        for number, _ in enumerate(connection["letters"], start=1):
            assert await channel.receive() == number.to_bytes(8, "big")
        return writer.written

    assert connection["client_said"].startswith(asyncio.run(call()).hex())
