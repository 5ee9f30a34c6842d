"""Tests for the NBD netlink code that run on any kernel. tests/lab/test_nbd.py tests real NBD devices."""

import asyncio
import socket
import struct
import threading
from pathlib import Path

import pytest

from recovery_kits.mirror.nbd import devices, genetlink
from recovery_kits.mirror.nbd.devices import DeadLinkListener, find
from recovery_kits.mirror.nbd.genetlink import Message, attribute, attributes, nested, u32, u64
from recovery_kits.mirror.nbd.protocol import NbdError

LINK_DEAD, STATUS = 4, 5


def event(command: int, payload: bytes, *, kind: int = 30) -> bytes:
    """Build a generic netlink message in the format that the kernel sends."""
    body = struct.pack("=BBH", command, 1, 0) + payload
    return struct.pack("=IHHII", 16 + len(body), kind, 0, 0, 0) + body


def test_family_lookup_returns_number_and_multicast_groups() -> None:
    control = genetlink.get_family("nlctrl")  # Every kernel has this family.
    assert control.number == 16
    assert control.groups["notify"] > 0
    with genetlink.subscribe(control, "notify") as sock:
        assert not sock.getblocking()


def test_unknown_family_group_or_command_raises_os_error() -> None:
    with pytest.raises(FileNotFoundError):
        genetlink.get_family("kage-none")
    with pytest.raises(FileNotFoundError):
        genetlink.subscribe(genetlink.get_family("nlctrl"), "no such group")
    with pytest.raises(OSError, match="not supported"):
        genetlink.send_command(genetlink.get_family("nlctrl"), 200, b"")


def test_attributes_are_padded_and_round_trip() -> None:
    packed = attribute(1, b"abc\0\0") + u32(2, 7) + u64(3, 1 << 40) + nested(4, u32(1, 9))
    assert len(packed) % 4 == 0
    found = dict(attributes(packed))
    assert genetlink.text(found[1]) == "abc"
    assert genetlink.as_u32(found[2]) == 7
    assert found[3] == struct.pack("=Q", 1 << 40)
    assert dict(attributes(found[4])) == {1: struct.pack("=I", 9)}


@pytest.mark.parametrize("length", [0, 3, 9, 0xFFFF])
def test_attribute_with_invalid_length_raises(length: int) -> None:
    with pytest.raises(OSError, match=f"invalid netlink attribute length {length} in"):
        list(attributes(struct.pack("=HH", length, 1) + bytes(4)))


@pytest.mark.parametrize("length", [0, 15, 1_000])
def test_message_with_invalid_length_raises(length: int) -> None:
    with pytest.raises(OSError, match=f"invalid netlink message length {length} in"):
        genetlink.parse_events(struct.pack("=IHHII", length, 30, 0, 0, 0) + bytes(4))


def test_multiple_messages_in_one_datagram_are_split() -> None:
    data = event(LINK_DEAD, u32(1, 3)) + event(STATUS, b"")
    first, second = genetlink.parse_events(data)
    assert first == Message(LINK_DEAD, {1: struct.pack("=I", 3)})
    assert second == Message(STATUS, {})


def test_dead_links_yields_only_link_dead_events_in_order() -> None:
    async def scenario() -> None:
        kernel, ours = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        ours.setblocking(False)
        with kernel, DeadLinkListener(ours) as dead:
            kernel.send(event(STATUS, u32(1, 9)))
            kernel.send(event(LINK_DEAD, u32(1, 3)) + event(LINK_DEAD, u32(1, 5)))
            kernel.send(event(LINK_DEAD, u32(1, 3)))
            assert [await dead.next() for _ in range(3)] == [3, 5, 3]
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await dead.next()

    asyncio.run(scenario())


def test_find_matches_device_identifier_and_rejects_duplicates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(devices, "_BLOCK_DEVICES", tmp_path)
    assert find("mine") is None
    for index, identifier in ((0, "mine"), (7, "theirs"), (12, "mine-too")):
        (tmp_path / f"nbd{index}").mkdir()
        (tmp_path / f"nbd{index}/backend").write_text(f"{identifier}\n")
    (tmp_path / "nbd3").mkdir()  # A disconnected device has no `backend` file.
    assert find("mine") == 0
    assert find("mine-too") == 12
    assert find("") is None
    (tmp_path / "nbd3/backend").write_text("mine\n")
    with pytest.raises(NbdError, match=r"^nbd mine: cannot identify .*: several devices .*\[0, 3\]"):
        find("mine")


def test_request_that_hangs_in_kernel_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    done = threading.Event()

    def hang(name: str) -> genetlink.Family:
        done.wait()
        raise OSError(5, "Input/output error")

    async def scenario() -> None:
        try:
            with pytest.raises(
                NbdError,
                match=r"^nbd4: disconnect: the kernel did not respond "
                r"to an NBD device request within 0\.05 s",
            ):
                await devices.disconnect(4, timeout_s=0.05)
        finally:
            done.set()

    monkeypatch.setattr(genetlink, "get_family", hang)
    asyncio.run(scenario())


def test_kernel_error_names_device_and_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(name: str) -> genetlink.Family:
        raise OSError(16, "Device or resource busy")

    monkeypatch.setattr(genetlink, "get_family", refuse)
    with pytest.raises(NbdError, match=r"^nbd4: disconnect: Device or resource busy$") as caught:
        asyncio.run(devices.disconnect(4))
    assert caught.value.errno == 16
