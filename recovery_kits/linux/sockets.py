"""This machine's sockets, as the kernel lists them: who is connected, and who has a port.

All of it blocks, for milliseconds.
"""

from __future__ import annotations

import os
import pwd
import socket
import struct
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from agent.config.toml.host_port import HostPort
from recovery_kits.linux.netlink import DUMP, request

_PROC = Path("/proc")
_ESTABLISHED = "01"
_SOCK_DIAG, _BY_FAMILY, _LISTENS = 4, 20, 10  # netlink's protocol and type, and a socket's state
_DIAG_REQUEST = struct.Struct("=BBxxI48x")  # family, protocol, states; any addresses and ports
_DIAG_ANSWER = struct.Struct("!4xH2x16s")  # its own port and address
_NOBODYS = "0"  # the inode of what a program has closed, and the kernel still ends


@dataclass(frozen=True)
class PortHolder:
    """A program that has a port."""

    uid: int
    pid: int | None = None  # None: only root can tell
    program: str = ""

    def __str__(self) -> str:
        try:
            user = pwd.getpwuid(self.uid).pw_name
        except KeyError:
            user = str(self.uid)
        return f"{self.program} (pid {self.pid}) of the user {user}" if self.pid else f"the user {user}"


def holders(address: str, port: int) -> list[PortHolder]:
    """Whoever has this port of an address, or of all addresses, for TCP or UDP."""
    version = ip_address(address).version
    everywhere = ("0.0.0.0", "::") if version == 4 else ("::",)  # noqa: S104 (it is looked for)
    wanted = {f"{_in_hex(each)}:{port:04X}" for each in (address, *everywhere)}
    found = {
        fields[9]: int(fields[7])  # the uid, by the socket's inode
        for fields in _sockets("tcp", "udp")
        if fields[1] in wanted and fields[9] != _NOBODYS
    }
    return [_program(inode, uid) for inode, uid in found.items()]


def strangers(address: str, port: int, users: Collection[str] = ()) -> list[PortHolder]:
    """Those of them that aren't root's, this user's or one of these users'."""
    known = {0, os.geteuid()}
    for name in users:
        try:
            known.add(pwd.getpwnam(name).pw_uid)
        except KeyError:
            continue
    return [each for each in holders(address, port) if each.uid not in known]


def connected(addresses: Collection[str], port: int) -> str | None:
    """To which of these addresses a connection stands, the kernel's own ones included."""
    standing = {fields[2] for fields in _sockets("tcp") if fields[3] == _ESTABLISHED}
    return next((address for address in addresses if f"{_in_hex(address)}:{port:04X}" in standing), None)


def listening(ports: Collection[HostPort]) -> set[HostPort]:
    """Those of these TCP ports on which somebody takes connections; raises OSError."""
    wanted = {(ip_address(each.host).packed, each.port): each for each in ports}
    try:
        return {wanted[each] for each in _listeners() if each in wanted}
    except FileNotFoundError:  # a kernel without `inet_diag`; its tables list all connections, too
        in_hex = {f"{_in_hex(each.host)}:{each.port:04X}": each for each in ports}
        listed = {fields[1] for fields in _sockets("tcp") if fields[3] == f"{_LISTENS:02X}"}
        return {in_hex[each] for each in listed if each in in_hex}


def _listeners() -> Iterator[tuple[bytes, int]]:
    """Their addresses and ports.

    Source: include/uapi/linux/inet_diag.h, `struct inet_diag_req_v2` and `struct inet_diag_msg`.
    """
    for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        body = _DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, 1 << _LISTENS)
        for each in request(_SOCK_DIAG, _BY_FAMILY, DUMP, body):
            port, address = _DIAG_ANSWER.unpack_from(each.content)
            yield address[:size], port


def _sockets(*kinds: str) -> Iterator[list[str]]:
    """Each line's fields: number, local, remote, state, queues, timer, retransmits, uid, time-out, inode."""
    for table in (name for kind in kinds for name in (kind, f"{kind}6")):
        try:
            lines = (_PROC / "net" / table).read_text().splitlines()[1:]
        except FileNotFoundError:  # no IPv6 here
            continue
        yield from map(str.split, lines)


def _in_hex(address: str) -> str:
    """As the kernel lists it: words of four bytes, each as a number of this machine's."""
    packed = ip_address(address).packed
    words = (packed[at : at + 4] for at in range(0, len(packed), 4))
    return "".join(f"{int.from_bytes(word, sys.byteorder):08X}" for word in words)


def _program(inode: str, uid: int) -> PortHolder:
    """The process that has the socket, as far as this one may look."""
    wanted = Path(f"socket:[{inode}]")
    for file in _PROC.glob("[0-9]*/fd/*"):
        with suppress(OSError):  # it has ended, or it is another user's
            if file.readlink() == wanted:
                process = file.parents[1]
                return PortHolder(uid, int(process.name), (process / "comm").read_text().strip())
    return PortHolder(uid)
