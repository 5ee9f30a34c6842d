"""The process that serves one authenticated client.

Each connection has a process of its own, because a process does not finish exiting until its outstanding
disk I/O has completed. Waiting for the process therefore proves that it cannot write any more. The process
is a fork of the listener, which lets it continue the TLS session that the listener has established.
"""

import gc
import os
import socket
import stat
import syslog
from contextlib import suppress
from pathlib import Path

from agent.system.files.atomic_file import replace_file
from agent.system.processes.memory import protect_from_memory_pressure
from recovery_kits.mirror.nbd.protocol import Flag
from recovery_kits.mirror.server import handshake, identity
from recovery_kits.mirror.server.direct_disk import DirectDisk
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.handshake import Option
from recovery_kits.mirror.server.transmission import MAX_REQUESTS, Transmission


def spawn(sock: socket.socket, export: Export, option: Option | None) -> int:
    """Fork a process that serves the client on `sock`, and return its pid. Raises OSError.

    `option` is the unanswered first option of a cleartext client, or None for a TLS client.
    """
    if pid := os.fork():
        return pid
    try:
        identity.set_process_name(identity.CONNECTION_NAME)
        gc.freeze()  # the collector would otherwise copy the listener's pages
        protect_from_memory_pressure()  # A fork loses the memory lock. The listener has logged any refusal.
        _release_other_sockets(sock)
        _serve(sock, export, option)
    except ConnectionError:
        pass  # the source reports a lost connection
    except Exception as error:  # noqa: BLE001 (the top level of the process)
        syslog.syslog(f"{export.name}: the connection failed: {error!r}")
    finally:
        os._exit(0)  # the listener's stack must not unwind in this process


def _release_other_sockets(keep: socket.socket) -> None:
    """Point the listener's sockets at /dev/null.

    Closing them would free descriptor numbers that the listener's objects still refer to, and the disk could
    then get one of those numbers.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in (int(entry.name) for entry in Path("/proc/self/fd").iterdir()):
        with suppress(OSError):  # one of the entries was the directory itself
            if descriptor != keep.fileno() and stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                os.dup2(null, descriptor)


def _serve(sock: socket.socket, export: Export, option: Option | None) -> None:
    if option is None and export.note and not Path(export.note).exists():
        with suppress(OSError):  # Even without the TLS marker file, the listener requires TLS until it exits.
            replace_file(Path(export.note), b"")
    sock.settimeout(handshake.HANDSHAKE_TIMEOUT_S)
    handshake.await_go(sock, export.name, option)
    try:
        disk = DirectDisk(export.device, MAX_REQUESTS)
    except OSError as error:
        handshake.refuse(sock, f"cannot open {export.device}: {error.strerror}")
        return
    concurrent = export.mode == "sync"
    handshake.accept(
        sock,
        size_bytes=disk.size_bytes,
        sector_bytes=disk.sector_bytes,
        # Every acknowledged write is durable, so a flush would only cost the source a round trip.
        flags=Flag.HAS_FLAGS if concurrent else Flag.HAS_FLAGS | Flag.FLUSH | Flag.FUA,
        description=f"{export.mode} {export.undrained}",
    )
    Transmission(sock, disk, export, replies_in_order=not concurrent).run()
