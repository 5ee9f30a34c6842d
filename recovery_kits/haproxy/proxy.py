"""One HAProxy on this node: its processes, its sockets, and the ports that it listens on.

Keeps:
- one order a connection, with its end in it: HAProxy would wait for the rest of a line for ever;
- what it was started with says so (`mark`), so nobody trusts a file that it may not have read;
- where it can't be told what it does, it is ended: then it certainly does nothing.
"""

from __future__ import annotations

import asyncio
import pwd
import re
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from agent.config.toml.host_port import HostPort
from agent.system.atomic_file import replace_file
from recovery_kits.contract import Tools
from recovery_kits.haproxy.configuration import USER, ProxyPlace
from recovery_kits.haproxy.setup import ProxySetup
from recovery_kits.linux import processes
from recovery_kits.linux.sockets import listening

PROGRAM = "haproxy"
_END_LIMIT_S = 5.0
_RELOAD_LIMIT_S = 10.0
_REPLACED_LIMIT_S = 1.0
_LOOK_S = 0.02
_TRIES = 3  # HAProxy 2.6 says that a port is closed, and answers on it, about once in 800 times
_NO_STATE = "1\n"  # the file's version, and no member
_MARK = re.compile(r"^description: (.*)$", re.MULTILINE)  # in its answer
_WRITTEN = re.compile(r"^    description '(.*)'$", re.MULTILINE)  # in the file
_WORKER = re.compile(r"^(\d+)\s+worker\s", re.MULTILINE)


class Proxy:
    """HAProxy with one frontend. Its orders raise OSError where it doesn't answer."""

    def __init__(self, place: ProxyPlace, ports: Collection[HostPort], tools: Tools) -> None:
        self._place, self._tools = place, tools
        self._ports = frozenset(ports)

    async def mark(self) -> str | None:
        """Of the configuration that it runs with; None: it doesn't run."""
        try:
            told = await self.order("show info")
        except (FileNotFoundError, ConnectionRefusedError, ConnectionResetError):
            return None
        found = _MARK.search(told)
        return found[1] if found else ""

    async def order(self, line: str) -> str:
        """Have it done by the worker that serves; what it answers."""
        return await _tell(self._place.runtime, line)

    async def order_replaced(self, line: str) -> list[str]:
        """Have it done by the workers that reloads have replaced, which end with their last connection.

        What they answer; nothing of those that can't be asked, as amid a reload.
        """
        master, told = self._place.master, list[str]()
        with suppress(OSError):
            async with asyncio.timeout(_REPLACED_LIMIT_S):
                _, _, replaced = (await _tell(master, "show proc")).partition("# old workers")
                for process in _WORKER.findall(replaced):
                    told.append(await _tell(master, f"@!{process} {line}"))
        return told

    async def start(self, setup: ProxySetup) -> None:
        """Return when it listens. Raises CommandFailed, with HAProxy's reasons, and OSError."""
        await self.end()  # one that doesn't answer any more
        await self.prepare(setup)
        await asyncio.to_thread(self._write, setup, _NO_STATE)
        place = self._place
        master = f"{place.master},mode,600,level,admin"
        argv = (PROGRAM, "-W", "-D", "-L", self._tools.node, "-f", str(place.configuration), "-S", master)
        await self._tools.start(*argv)

    async def prepare(self, setup: ProxySetup) -> None:
        """Write what its configuration names; raises OSError."""

        def work() -> None:
            for file, text in setup.files.items():
                replace_file(file, text.encode())

        await asyncio.to_thread(work)

    async def reload(self, setup: ProxySetup) -> None:
        """Replace the workers without losing a connection; returns when the new ones serve, and listen.

        What was prepared has to be there.
        Raises TimeoutError when they don't come: those before go on.
        """
        state = await self.order("show servers state")
        await asyncio.to_thread(self._write, setup, state)
        await _tell(self._place.master, "reload")
        async with asyncio.timeout(_RELOAD_LIMIT_S):
            while await self.mark() != setup.mark:  # noqa: ASYNC110 (it tells nobody)
                await asyncio.sleep(_LOOK_S)

    async def end(self) -> None:
        """Kill all its processes, and return when they are gone; raises OSError."""
        configuration = str(self._place.configuration)
        await asyncio.to_thread(
            processes.end, PROGRAM, lambda each: configuration in each.argv, _END_LIMIT_S, _users()
        )

    async def open(self) -> bool:
        """Listen; False: it doesn't on every port."""
        return await self._turn("enable", "disable", frozenset())

    async def close(self) -> bool:
        """Listen no more; False: it does."""
        return await self._turn("disable", "enable", self._ports)

    async def missing(self) -> frozenset[HostPort]:
        """The ports that nobody listens on; raises OSError."""
        return self._ports - await asyncio.to_thread(listening, self._ports)

    async def drop_clients(self) -> None:
        """End the connections that were open when it closed. Raises CommandFailed and OSError."""
        for each in self._ports:
            everywhere = ip_address(each.host).is_unspecified
            which = ("sport", "=", f":{each.port}") if everywhere else ("src", str(each))
            await self._tools.run("ss", "--kill", "--tcp", "--no-header", *which)

    async def is_settled(self) -> bool:
        """Does it run by the file that it was told to read last? Else it may be about to."""
        mark = await self.mark()
        return mark is not None and mark == await asyncio.to_thread(self._last)

    async def _turn(self, order: str, opposite: str, missing: Collection[HostPort]) -> bool:
        for attempt in range(_TRIES):
            if attempt:
                await self.order(f"{opposite} frontend {self._place.frontend}")
            await self.order(f"{order} frontend {self._place.frontend}")
            if await self.missing() == missing:
                return True
        return False

    def _last(self) -> str | None:
        found = _WRITTEN.search(self._place.configuration.read_text())
        return found[1] if found else None

    def _write(self, setup: ProxySetup, state: str) -> None:
        self._place.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._place.state.write_text(state)
        self._place.configuration.write_text(setup.text)


def _users() -> list[int]:
    """As whom its workers go on."""
    with suppress(KeyError):
        return [pwd.getpwnam(USER).pw_uid]
    return []


async def _tell(socket: Path, line: str) -> str:
    reader, writer = await asyncio.open_unix_connection(socket)
    try:
        writer.write(f"{line}\n".encode())
        writer.write_eof()
        return (await reader.read()).decode(errors="replace")
    finally:
        writer.close()
