"""NBD servers for tests: the real disk server on loopback, and a scripted server that sends fixed bytes."""

import contextlib
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from recovery_kits.contract import Run
from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.relay.handshake import RelayCredentials
from recovery_kits.mirror.relay.launcher import RelayLauncher
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.leg_server import DiskServer
from tests.support.ports import free_port

IMAGE_BYTES = 3 << 20
GREETING = b"NBDMAGICIHAVEOPT" + struct.pack(">H", 3)
ACK, INFO, REFUSED_UNKNOWN = 1, 3, (1 << 31) + 6


def option_reply(kind: int, data: bytes = b"", *, length: int | None = None) -> bytes:
    """Build a reply to the NBD_OPT_GO option. `length` overrides the length field."""
    return struct.pack(">QIII", 0x3E889045565A9, 7, kind, len(data) if length is None else length) + data


def export_info(size_bytes: int, flags: int = 0b1101) -> bytes:
    """Build the NBD_REP_INFO reply that states the size and flags of an export."""
    return option_reply(INFO, struct.pack(">HQH", 0, size_bytes, flags))


def handshake_end() -> bytes:
    """Build the last replies of a disk server to NBD_OPT_GO, which include INFO_REPLICA."""
    return option_reply(INFO, protocol.REPLICA.pack(protocol.INFO_REPLICA, 512)) + option_reply(ACK)


@contextmanager
def scripted_server(script: bytes, *, then: Literal["close", "silence", "repeat"] = "close") -> Iterator[int]:
    """Run a server that sends `script` to a single client regardless of its requests, and yield the port.

    Afterwards the server closes the connection, stays silent or repeats the script, as `then` specifies.
    """

    def serve() -> None:
        client, _ = listener.accept()
        with client, contextlib.suppress(OSError):  # The client may disconnect early.
            client.sendall(script)
            while then == "repeat":
                time.sleep(0.1)
                client.sendall(script)
            if then == "close":
                client.shutdown(socket.SHUT_WR)
            while client.recv(65_536):
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            thread.join()


class NbdSandbox:
    """A directory with a disk image, and a factory for real disk servers and relays that use it.

    The `place` fixture stops the servers when the test ends.
    """

    def __init__(self, directory: Path, run: Run) -> None:
        self.runtime, self.image, self._run = directory / "nbd", directory / "image", run
        self.image.write_bytes(
            b"".join(block.to_bytes(4, "big") * 128 for block in range(IMAGE_BYTES // 512))
        )
        self._servers = list[DiskServer]()

    def export(
        self,
        name: str = "dir1",
        *,
        device: Path | None = None,
        peers: tuple[str, ...] = ("127.0.0.1",),
        port: int | None = None,
        tls: bool = False,
        mode: str = "sync",
    ) -> Export:
        """Return the settings for exporting the image on the loopback interface."""
        return Export(
            name=name,
            device=str(device or self.image),
            peers=peers,
            listen=("127.0.0.1",),
            port=free_port() if port is None else port,
            tls=tls,
            mode=mode,
        )

    def server(
        self, export: Export, credentials: RelayCredentials | None = None, *, accept_cleartext: bool = False
    ) -> DiskServer:
        """Return a new `Server` object for `export`, as a newly started agent would create it."""
        self._servers.append(
            DiskServer(export, self.runtime, self._run, credentials, accept_cleartext=accept_cleartext)
        )
        return self._servers[-1]

    def relays(
        self,
        credentials: RelayCredentials | None = None,
        bound: tuple[int, int] = (1 << 20, 5_000),
        requires_tls: Callable[[], bool] = lambda: True,
    ) -> RelayLauncher:
        """Return a relay launcher that uses these credentials and this backlog bound (bytes,
        milliseconds).
        """
        return RelayLauncher(self.runtime, self._run, lambda: credentials, bound, requires_tls=requires_tls)

    async def stop_servers(self) -> None:
        """Stop all disk servers that this object has created."""
        for server in self._servers:
            await server.stop()
