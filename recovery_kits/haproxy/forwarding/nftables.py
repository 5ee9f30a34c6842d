"""Writes one nftables table with `nft`, and reads it through netlink, which is cheap enough for polling.

Invariant: every change is one transaction, and touches no other table.

Source: include/uapi/linux/netfilter/nf_tables.h.
"""

import asyncio
import hashlib
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from recovery_kits.contract import CommandFailed, Tools
from recovery_kits.haproxy.proxy import scratch_directory
from recovery_kits.linux.netlink import DUMP, attribute, attributes, request, send_transaction

PROGRAM = "nft"
NETFILTER = 12  # NETLINK_NETFILTER
IPV4_HEADER = bytes([socket.AF_INET, 0, 0, 0])  # struct nfgenmsg
_GET_RULES, _GET_ELEMENTS = 0xA07, 0xA0D
_BEGIN, _END = ((kind, bytes([0, 0, 0, 10])) for kind in (16, 17))  # These enclose a transaction.
_TABLE, _SET, _ELEMENTS = 1, 2, 3
_KEY, _VALUE, _EXPRESSION = 1, 2, 7
_EXPRESSION_DATA, _PACKETS = 2, 2
_COMMAND_TIMEOUT_S = 20.0
_IP_FORWARD = Path("/proc/sys/net/ipv4/ip_forward")


class Element(NamedTuple):
    """An element of a set or map. Each part of a concatenation is padded to four bytes."""

    key: bytes
    value: bytes
    packets: int  # The element's counter, or 0 if it has none.


class Table:
    """The table `kagemusha-NAME-TAG` of one resource. Methods raise OSError on failure."""

    def __init__(self, name: str, tools: Tools, *, with_ipv6: bool = False) -> None:
        self.name, self._tools = f"kagemusha-{name}-{tools.tag}", tools
        self._family = "inet" if with_ipv6 else "ip"
        self._header = bytes([1, 0, 0, 0]) if with_ipv6 else IPV4_HEADER  # 1 is NFPROTO_INET.
        self._header += attribute(_TABLE, f"{self.name}\0".encode())

    async def replace(self, body: str, commands: str = "") -> None:
        """Replace the whole table with `body`, and execute `commands` in the same transaction."""
        await self.run(self._script("delete", body) + commands)

    async def update(self, body: str) -> None:
        """Replace the table's rules with those in `body`. Named sets and maps keep their elements."""
        await self.run(self._script("flush", body))

    async def check(self, body: str) -> None:
        """Let the kernel validate `body`, without changing anything."""
        await self.run(f"table {self._family} {self.name}-check {{\n{body}\n}}\n", "--check")

    async def delete(self) -> None:
        """Delete the table if it exists."""
        await self.run(f"add table {self._family} {self.name}\ndelete table {self._family} {self.name}\n")

    async def fingerprint(self) -> str:
        """Return a digest of the table's rules in the kernel, or "" if there are none."""
        rules = await asyncio.to_thread(self._dump, _GET_RULES)
        return hashlib.sha256(b"".join(rules)).hexdigest() if rules else ""

    def read_elements(self, name: str) -> Iterator[Element]:
        """Yield the elements of a named set or map. Blocks, and raises FileNotFoundError if it is missing."""
        for message in self._dump(_GET_ELEMENTS, self.select(name)):
            for _, element in attributes(dict(attributes(message)).get(_ELEMENTS, b"")):
                parts, packets = dict(attributes(element)), 0
                if _EXPRESSION in parts:
                    counter = dict(attributes(parts[_EXPRESSION]))[_EXPRESSION_DATA]
                    packets = int.from_bytes(dict(attributes(counter))[_PACKETS])
                # The key and the value are each wrapped in one more attribute.
                yield Element(parts[_KEY][4:], parts.get(_VALUE, b"")[4:], packets)

    @staticmethod
    def select(name: str) -> bytes:
        """Return the netlink attribute that selects a named set or map."""
        return attribute(_SET, f"{name}\0".encode())

    async def transact(self, sock: socket.socket, kind: int, *selectors: bytes) -> None:
        """Send one netlink message about this table for each selector, as one transaction."""
        messages = [(kind, self._header + selector) for selector in selectors]
        await asyncio.to_thread(send_transaction, sock, [_BEGIN, *messages, _END])

    def _dump(self, kind: int, selector: bytes = b"") -> list[bytes]:
        body = self._header + selector
        return [message.content[len(IPV4_HEADER) :] for message in request(NETFILTER, kind, DUMP, body)]

    def _script(self, reset: str, body: str) -> str:
        table = f"table {self._family} {self.name}"
        return f"add {table}\n{reset} {table}\n{table} {{\n{body}\n}}\n"

    async def run(self, script: str, *options: str) -> None:
        """Execute the commands in `script` as one transaction."""
        errors = list[str]()

        def note_error(line: str) -> None:
            if "Error: " in line and not errors:  # The other lines repeat a rule, which can be very long.
                errors.append(line.partition("Error: ")[2].strip())

        with scratch_directory() as directory:
            await asyncio.to_thread((file := directory / "rules.nft").write_text, script)
            try:
                async with asyncio.timeout(_COMMAND_TIMEOUT_S):
                    await self._tools.run(PROGRAM, *options, "--file", str(file), log=note_error)
            except CommandFailed as error:
                raise OSError(
                    f"nft rejected the table {self.name}: {errors[0] if errors else error}"
                ) from error
            except TimeoutError as error:
                raise TimeoutError(f"nft did not finish within {_COMMAND_TIMEOUT_S:g} s") from error


def render_chain(name: str, rules: Iterable[str], hook: str = "") -> str:
    """Return the definition of a chain. `hook` is the type, hook and priority of a base chain."""
    return "\n".join([f"chain {name} {{", f"type {hook};" if hook else "", *rules, "}\n"])


def render_set(elements: Iterable[object]) -> str:
    """Return an anonymous set or map, which must have at least one element."""
    return f"{{ {', '.join(dict.fromkeys(map(str, elements)))} }}"


def is_ip_forwarding_enabled() -> bool:
    """Return whether the kernel routes IPv4 packets that are addressed to other hosts."""
    return _IP_FORWARD.read_bytes().strip() != b"0"


def enable_ip_forwarding() -> None:
    """Set `net.ipv4.ip_forward`. It is never reset, because other programs may have come to rely on it."""
    if not is_ip_forwarding_enabled():
        _IP_FORWARD.write_bytes(b"1")
