"""Tests that the current version decrypts and decodes the heartbeats and peer messages of each release."""

from __future__ import annotations

import asyncio
import json
import secrets
from pathlib import Path
from typing import Any, cast

import pytest

from agent.comm.channel import Ends, greet, welcome
from agent.comm.codec import decode_heartbeat, decode_letter, decode_report
from agent.comm.keys import Keyring, load
from agent.comm.wire import Opener
from agent.core.ids import NodeId, PathId
from tests.released.checkout import RELEASED
from tests.released.plain import missing, plain

HERE = Path(__file__).parent
released = pytest.mark.parametrize("commit", RELEASED)


class Recorded:
    """The recorded peer traffic (wire.json) of one release."""

    def __init__(self, commit: str) -> None:
        self.says: dict[str, Any] = json.loads((HERE / commit / "wire.json").read_text())
        self.sender, self.receiver = NodeId(self.says["sender"]), NodeId(self.says["receiver"])
        self.path = PathId(self.says["path"])
        self.connection: dict[str, Any] = self.says["connection"]

    def keyring(self, directory: Path) -> Keyring:
        """Load the keyring from a copy of the key file that the release wrote."""
        file = directory / "cluster.key"
        file.unlink(missing_ok=True)
        file.write_text(self.says["key_file"])
        file.chmod(0o400)
        return load(file)

    def opener(self, directory: Path) -> Opener:
        return Opener(self.keyring(directory), self.receiver, [self.sender])


class Writer:
    """A fake `asyncio.StreamWriter` that collects the bytes that the current version sends."""

    def __init__(self) -> None:
        self.said = b""

    def write(self, data: bytes) -> None:
        self.said += data

    async def drain(self) -> None:
        pass


def reader(hears: str) -> asyncio.StreamReader:
    stream = asyncio.StreamReader()
    stream.feed_data(bytes.fromhex(hears))
    stream.feed_eof()
    return stream


@released
def test_released_heartbeats_decrypt_and_decode_without_loss(commit: str, tmp_path: Path) -> None:
    recorded = Recorded(commit)
    opener = recorded.opener(tmp_path)
    for heartbeat in recorded.says["heartbeats"]:
        header, body = opener.open(bytes.fromhex(heartbeat["datagram"]), recorded.path)
        assert (header.sender, header.incarnation) == (recorded.sender, recorded.says["incarnation"])
        frame = decode_heartbeat(body)
        assert missing(plain(frame), heartbeat["frame"], heartbeat["what"]) == []
        assert missing(plain(decode_report(frame)), heartbeat["report"], heartbeat["what"]) == []


@released
def test_current_server_accepts_and_decodes_messages_of_released_client(
    commit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replay the recorded client against the current server, whose responses must match byte for byte."""
    recorded = Recorded(commit)
    connection = recorded.connection
    monkeypatch.setattr(secrets, "token_bytes", lambda _: bytes.fromhex(connection["server_nonce"]))

    async def serve() -> tuple[list[object], bytes]:
        writer, letters = Writer(), list[object]()
        ends, channel = await welcome(
            reader(connection["client_said"]), cast(asyncio.StreamWriter, writer), recorded.keyring(tmp_path),
            opener=recorded.opener(tmp_path), me=recorded.receiver, path=recorded.path,
        )  # fmt: skip
        assert ends.client == recorded.sender
        for _ in connection["letters"]:
            number, letter = decode_letter(await channel.receive())
            letters.append(letter)
            await channel.send(number.to_bytes(8, "big"))
        return letters, writer.said

    letters, said = asyncio.run(serve())
    assert missing(plain(letters), connection["letters"], "letters") == []
    assert said.hex() == connection["server_said"]


@released
def test_current_client_completes_handshake_with_released_server(
    commit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replay the recorded server against the current client, whose handshake must match the recorded one."""
    recorded = Recorded(commit)
    connection = recorded.connection
    monkeypatch.setattr(secrets, "token_bytes", lambda _: bytes.fromhex(connection["client_nonce"]))

    async def call() -> bytes:
        writer = Writer()
        ends = Ends(recorded.sender, recorded.receiver, recorded.path, recorded.says["incarnation"])
        channel = await greet(
            reader(connection["server_said"]),
            cast(asyncio.StreamWriter, writer),
            recorded.keyring(tmp_path),
            ends=ends,
        )
        for number, _ in enumerate(connection["letters"], start=1):
            assert await channel.receive() == number.to_bytes(8, "big")
        return writer.said

    assert connection["client_said"].startswith(asyncio.run(call()).hex())
