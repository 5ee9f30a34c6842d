"""Starts relay processes and opens NBD sessions through them (see `recovery_kits.mirror.relay`).

Invariants:
- A relay lives as long as its Unix socket is open, first in the agent and then in the kernel. No relay is
  orphaned, and a restarted agent does not have to find any.
- The source keeps one spare relay running. A dead connection must be replaced before writes have waited too
  long, and loading Python and TLS can take seconds on a busy host.
"""

import asyncio
import math
import secrets
import socket
import sys
from collections.abc import Callable
from pathlib import Path

from recovery_kits.contract import CommandFailed, Run
from recovery_kits.linux.processes import PYTHON_FLAGS
from recovery_kits.mirror import relay
from recovery_kits.mirror.nbd import selinux
from recovery_kits.mirror.nbd.negotiation import Session
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import Wire
from recovery_kits.mirror.relay.handshake import (
    MAX_LINE_BYTES,
    AsyncSettings,
    RelayCredentials,
    RelaySettings,
    decode_reply,
)

_PROGRAM = Path(relay.__file__).parent
_SEND_BUFFER_BYTES = 1 << 19  # The kernel doubles this value.
_SO_SNDBUFFORCE = 32  # SO_SNDBUF without the cap of net.core.wmem_max; see socket(7).
_START_TIMEOUT_S = 30.0  # Starting the interpreter normally takes a tenth of a second.
_SPARE_DELAY_S = (
    5.0  # The delay before the next spare starts, so that the relay just taken can connect first.
)


class RelayLauncher:
    """Starts the relay processes of one mirror, and keeps a spare relay ready."""

    def __init__(
        self,
        directory: Path,
        run: Run,
        credentials: Callable[[], RelayCredentials | None],
        bound: tuple[int, int],
        *,
        requires_tls: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create the launcher. `directory` holds the relays' sockets and must be on a tmpfs (/run).

        `credentials` is called for each TLS connection. `bound` is the maximum lag of an async target in
        bytes and milliseconds. `requires_tls` returns whether cleartext connections to a target are
        forbidden.
        """
        self._bound, self.requires_tls = bound, requires_tls
        # No mirror has this name: theirs start with a letter or digit.
        self._directory = directory / ".relay"
        self._run, self._credentials = run, credentials
        self._spare: socket.socket | None = None  # The socket of a relay that awaits its settings.
        self._taken, self._starting = asyncio.Event(), asyncio.Lock()
        self._spare_due_s = -math.inf  # On the event loop's clock.

    async def keep_ready(self, export: str, log: Callable[[str], None]) -> None:
        """Keep a spare NBD relay process running so that the next `open` need not wait for one to start.

        Run until the task is cancelled. After a planned start, the first spare is delayed like any other, so
        that it does not compete with the application's start.
        """
        try:
            await asyncio.sleep(max(0.0, self._spare_due_s - asyncio.get_running_loop().time()))
            while True:
                try:
                    async with self._starting:
                        self._spare = await self._start(export)
                        self._taken.clear()
                    await self._taken.wait()
                except (NbdError, OSError) as error:
                    log(f"cannot start a spare relay: {error}")
                await asyncio.sleep(_SPARE_DELAY_S)
        finally:
            if spare := self._take_spare():
                spare.close()

    def _take_spare(self) -> socket.socket | None:
        """Take the spare relay's socket, or return None if there is no spare, and wake up `keep_ready`."""
        taken, self._spare = self._spare, None
        self._taken.set()
        return taken

    async def open(
        self,
        address: str,
        port: int,
        export: str,
        *,
        timeout_s: float,
        user_timeout_ms: int,
        local: str | None = None,
        async_directory: Path | None = None,
        use_tls: bool = True,
    ) -> Session:
        """Open an NBD session with a disk server through a relay process.

        If `async_directory` is given, the relay acknowledges writes before it sends them, and records its
        backlog in that directory. The connection uses TLS if `use_tls` is set and credentials are available.

        Raises NbdError, at the latest after `timeout_s` plus the time allowed for the relay to start.
        """
        settings = RelaySettings(
            address=address,
            port=port,
            export=export,
            local=local,
            limit_s=timeout_s,
            user_timeout_ms=user_timeout_ms,
            credentials=self._credentials() if use_tls else None,
            behind=None if async_directory is None else AsyncSettings(*self._bound, str(async_directory)),
        )
        async with self._starting:
            sock = self._take_spare() or await self._start(export)
        self._spare_due_s = asyncio.get_running_loop().time() + _SPARE_DELAY_S
        # This timeout is longer than the relay's own, so that the relay's more specific error arrives first.
        wire = Wire(sock, f"the relay of {export}", timeout_s + _START_TIMEOUT_S)
        async with wire.step():
            if async_directory is None:  # An async relay has its own, larger buffer.
                _enlarge_send_buffer(sock)
            await wire.send(settings.encode())
            info = decode_reply(await wire.read_line(MAX_LINE_BYTES))
        return Session(wire, info)

    async def _start(self, export: str) -> socket.socket:
        """Start a relay process and return the Unix socket that is connected to it. Raises NbdError."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self._directory / f"{secrets.token_hex(4)}.relay"  # a socket's path must be short
        with selinux.create_listener() as listener:
            listener.setblocking(False)
            listener.bind(str(path))
            try:
                listener.listen(1)
                async with asyncio.timeout(_START_TIMEOUT_S):
                    await self._run(sys.executable, *PYTHON_FLAGS, str(_PROGRAM), str(path), export)
                    sock, _ = await asyncio.get_running_loop().sock_accept(listener)
            except TimeoutError:
                raise NbdError(
                    export, f"the replication relay process did not start within {_START_TIMEOUT_S:g} s"
                ) from None
            except (CommandFailed, OSError) as error:
                raise NbdError(export, f"cannot start the relay: {error}") from error
            finally:
                path.unlink()
        return sock


def _enlarge_send_buffer(sock: socket.socket) -> None:
    """Let the kernel queue several large writes on `sock`, so that the relay wakes up less often."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SEND_BUFFER_BYTES)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
