"""The agent's interface to a disk server, which exports a target's block device to its peers only.

The server's program is listener.py. It needs root, and its runtime directory must be on a tmpfs (/run).

Invariants:
- The server runs in its own session and outlives the agent. A restarted agent finds it by its command line.
- The settings of a running server are read from its command line, and different settings require a new
  server.
- A change of the peers requires a new server only if the connected client is no longer a peer.
- A server counts as stopped only when none of its processes can write to the disk any more.
"""

import asyncio
import json
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from agent.system.files.atomic_file import replace_file
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.linux.processes import PYTHON_FLAGS
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.handshake import RelayCredentials
from recovery_kits.mirror.server import expiry
from recovery_kits.mirror.server.export import Export, read_peers, write_peers
from recovery_kits.mirror.server.processes import (
    LISTENER,
    ServerProcess,
    client_turnover,
    find_server_processes,
    kill,
)

_STOP_TIMEOUT_S = 5.0
_MIN_EXIT_TIMEOUT_S = 2.0  # A killed process always gets at least this long to exit.


class DiskServer:
    """Starts, inspects and stops the disk server of one export.

    While the server exists, it has a runtime directory that is named after the export.
    """

    def __init__(
        self,
        export: Export,
        runtime: Path,
        run: Run,
        credentials: RelayCredentials | None = None,
        *,
        accept_cleartext: bool = False,
    ) -> None:
        """Create the handle without starting the server. An export that offers TLS needs `credentials`.

        With `accept_cleartext`, a running server of `export.without_optional_tls` is also acceptable.
        """
        assert bool(export.tls or export.note) == (credentials is not None)
        self.export, self._run, self._credentials = export, run, credentials
        self._acceptable_exports = {
            export.to_json(),
            *((export.without_optional_tls.to_json(),) if accept_cleartext else ()),
        }
        self._directory = runtime / export.name

    async def start(self, *, timeout_s: float = 60.0) -> None:
        """Start the disk server, unless one with the same settings is already listening. Raises NbdError.

        A server with different settings is stopped first, as is a connection process whose listener has
        exited.
        """
        self.update_peers()
        if await self.is_running():
            return
        await self.stop()
        await self.update_credentials()
        command = (sys.executable, *PYTHON_FLAGS, str(LISTENER), str(self._directory), self.export.to_json())
        try:
            async with asyncio.timeout(timeout_s):
                await self._run(*command)
        except CommandFailed as error:
            raise self._error(error.output.strip()) from error
        except TimeoutError:
            raise self._error(f"the disk server did not start listening within {timeout_s:g} s") from None
        except OSError as error:
            raise self._error(str(error)) from error

    async def update_credentials(self) -> None:
        """Write the current TLS credentials, which the server uses for its next client. Raises OSError."""
        if self._credentials is not None:
            await asyncio.to_thread(_write_credentials, self._directory, self._credentials)

    def update_peers(self) -> None:
        """Update the disk server's peers file, and renew its lease so that the server does not expire.

        Errors are ignored here: `is_running` returns False for a server whose peers are out of date.
        """
        expiry.renew(self._directory)
        with suppress(OSError):
            if read_peers(self._directory) not in {None, self.export.peers}:
                write_peers(self._directory, self.export.peers)

    async def is_running(self) -> bool:
        """Return whether a disk server with exactly these settings is listening, and any client is a peer.

        A server of another installation, or one that runs nbdkit, counts only while a client is connected.
        It is therefore replaced as soon as that does not interrupt replication.
        """
        processes = await self._processes()
        if any(process.client and not self.export.admits(process.client) for process in processes):
            return False
        connected = any(process.export_json is None for process in processes)
        return any(
            self._effective_export(process) in self._acceptable_exports and (connected or process.is_current)
            for process in processes
        )

    async def idle_cleartext_turnover(self) -> int | None:
        """Return the `client_turnover` counter of an idle, cleartext-only server that could offer TLS.

        Return None for any other server, or if a client is connected. A counter that keeps growing shows that
        clients connect and leave again, as a source that requires TLS does.
        """
        processes = await self._processes()
        if not self.export.note or {self._effective_export(process) for process in processes} != {
            self.export.without_optional_tls.to_json()
        }:
            return None
        return client_turnover(processes[0])

    async def stop(self, *, timeout_s: float = _STOP_TIMEOUT_S) -> None:
        """Kill this export's disk server and wait until all its processes have exited. Raises NbdError."""
        await stop(self._directory, timeout_s=timeout_s)

    def _effective_export(self, process: ServerProcess) -> str | None:
        """Return a listener's export as JSON, with the peers from the current peers file.

        Return None if the process is not a listener, or if its settings cannot be read.
        """
        if process.export_json is None:
            return None
        try:
            peers = read_peers(self._directory)
            return (
                json.dumps(json.loads(process.export_json) | {"peers": peers})
                if peers
                else process.export_json
            )
        except OSError, ValueError:
            return None

    async def _processes(self) -> list[ServerProcess]:
        return await find_server_processes(self._directory)

    def _error(self, reason: str) -> NbdError:
        return NbdError(self.export.name, reason)


async def stop(directory: Path, *, timeout_s: float = _STOP_TIMEOUT_S) -> None:
    """Kill any disk server of `directory`, wait for it to exit, and remove the directory.

    No data is lost, because every acknowledged write is already durable. Raises NbdError if a process does
    not exit in time. Such a process is blocked on the device in the kernel, and may still write.
    """
    deadline = asyncio.get_running_loop().time() + timeout_s
    while processes := await find_server_processes(
        directory
    ):  # A new client may have connected in the meantime.
        remaining_s = deadline - asyncio.get_running_loop().time()
        await kill(
            processes, timeout_s=max(remaining_s, _MIN_EXIT_TIMEOUT_S)
        )  # The scan may have used up the timeout.
    with suppress(FileNotFoundError):
        shutil.rmtree(directory)


async def has_client(directory: Path) -> bool:
    """Return whether a client is connected to the disk server of `directory`. Raises NbdError."""
    return any(process.export_json is None for process in await find_server_processes(directory))


def _write_credentials(directory: Path, credentials: RelayCredentials) -> None:
    """Write the disk server's TLS key and certificates.

    A client that connects meanwhile may have to retry.
    """
    for name, content in (
        ("server-key.pem", credentials.private_key),
        ("server-cert.pem", credentials.certificate),
        ("ca-cert.pem", credentials.trusted),
    ):
        file = directory / name
        if not file.exists() or file.read_text() != content:
            replace_file(file, content.encode())
