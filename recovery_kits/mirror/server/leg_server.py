"""The target's server of one leg: it serves one block device to the peers, and nobody else.

Invariants:
- it outlives the agent: a session of its own; an agent that restarts finds it by its command line;
- what a running server was told is known from there too, and other parameters mean another server. Other
  peers don't, unless its client is none of them;
- stopped means that no process of it is left which could still write.

listener.py is the program. Needs root. The directory is to be in memory (/run).
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from agent.system.atomic_file import replace_file
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.linux.processes import FLAGS
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.handshake import RelayCredentials
from recovery_kits.mirror.server import expiry
from recovery_kits.mirror.server.export import Export, read_peers, write_peers
from recovery_kits.mirror.server.processes import LISTENER, Serving, clients_before, kill, serving

_STOP_S = 5.0
_DYING_S = 2.0  # a killed process gets that in any case


class Server:
    """The server of one export; a directory of the export's name is there while it is."""

    def __init__(
        self,
        export: Export,
        runtime: Path,
        run: Run,
        credentials: RelayCredentials | None = None,
        *,
        or_clear: bool = False,
    ) -> None:
        """`credentials` are for an export with TLS; `or_clear`: a server of `export.clear` will do, too."""
        assert bool(export.tls or export.note) == (credentials is not None)
        self.export, self._run, self._credentials = export, run, credentials
        self._texts = {export.text(), *((export.clear.text(),) if or_clear else ())}
        self._directory = runtime / export.name

    async def start(self, *, limit_s: float = 60.0) -> None:
        """Have it listening with these parameters. Raises NbdError.

        One with other parameters is stopped first, and so is one of which only a client's server is left.
        """
        self.tell_peers()
        if await self.running():
            return
        await self.stop()
        await self.renew()
        command = (sys.executable, *FLAGS, str(LISTENER), str(self._directory), self.export.text())
        try:
            async with asyncio.timeout(limit_s):
                await self._run(*command)
        except CommandFailed as error:
            raise self._error(error.output.strip()) from error
        except TimeoutError:
            raise self._error(f"its server doesn't listen after {limit_s:g} s") from None
        except OSError as error:
            raise self._error(str(error)) from error

    async def renew(self) -> None:
        """Have the next client served with the credentials of now; raises OSError."""
        if self._credentials is not None:
            await asyncio.to_thread(_furnish, self._directory, self._credentials)

    def tell_peers(self) -> None:
        """Update the listener's peers and postpone its expiry. One that is not updated is not `running`."""
        expiry.renew(self._directory)
        with suppress(OSError):
            if read_peers(self._directory) not in {None, self.export.peers}:
                write_peers(self._directory, self.export.peers)

    async def running(self) -> bool:
        """Whether a server with just these parameters listens, and serves nobody but a peer.

        A server of an earlier release counts only while a client is connected, so that it is replaced as soon
        as that interrupts nothing.
        """
        found = await self._processes()
        if any(each.client and not self.export.admits(each.client) for each in found):
            return False
        used = any(each.listens is None for each in found)
        return any(self._told(each) in self._texts and (used or each.is_current) for each in found)

    async def is_outdated(self) -> bool:
        """Return whether the listener is of an earlier release."""
        return any(found.listens is not None and not found.is_current for found in await self._processes())

    async def in_vain(self) -> int | None:
        """Of a server of `export.clear` that nobody is connected to: `clients_before`; None: of any other."""
        found = await self._processes()
        if not self.export.note or {self._told(each) for each in found} != {self.export.clear.text()}:
            return None
        return clients_before(found[0])

    async def stop(self, *, limit_s: float = _STOP_S) -> None:
        """As the function, of this export's directory."""
        await stop(self._directory, limit_s=limit_s)

    def _told(self, process: Serving) -> str | None:
        """A listener's export as a text, with the peers that it was told last; None: of any other."""
        if process.listens is None:
            return None
        try:
            peers = read_peers(self._directory)
            return json.dumps(json.loads(process.listens) | {"peers": peers}) if peers else process.listens
        except (OSError, ValueError):
            return None

    async def _processes(self) -> list[Serving]:
        return await serving(self._directory)

    def _error(self, reason: str) -> NbdError:
        return NbdError(self.export.name, reason)


async def stop(directory: Path, *, limit_s: float = _STOP_S) -> None:
    """Return when no process of that directory's server is left, whatever its parameters were.

    Raises NbdError when one can't be killed in time: it waits for the device in the kernel, and
    may still write. Every answered write is durable.
    """
    until = asyncio.get_running_loop().time() + limit_s
    while processes := await serving(directory):  # again: a client may have come meanwhile
        left_s = until - asyncio.get_running_loop().time()
        await kill(processes, limit_s=max(left_s, _DYING_S))  # looking for them may have taken it all
    with suppress(FileNotFoundError):
        shutil.rmtree(directory)


async def has_client(directory: Path) -> bool:
    """Whether somebody is connected to that directory's server; raises NbdError."""
    return any(each.listens is None for each in await serving(directory))


def _furnish(directory: Path, credentials: RelayCredentials) -> None:
    """Write the certificate files. A client that connects meanwhile is refused, and tries again."""
    for name, content in (
        ("server-key.pem", credentials.private_key),
        ("server-cert.pem", credentials.certificate),
        ("ca-cert.pem", credentials.trusted),
    ):
        file = directory / name
        if not file.exists() or file.read_text() != content:
            replace_file(file, content.encode())
