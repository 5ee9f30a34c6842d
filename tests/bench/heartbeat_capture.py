"""Record heartbeat timestamps until terminated: `python -m tests.bench.heartbeat_capture FILE INTERFACE
PORT`.

For each UDP datagram to PORT that arrives on INTERFACE, one line with the kernel's timestamp in nanoseconds
is appended to FILE. Using the kernel's timestamp keeps this process's own scheduling delays out of the
result. The process requests real-time priority, and appends a line `stall NS MS` whenever it wakes up more
than `STALL_MS` late.
"""

import os
import select
import socket
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path

_EVERY_PROTOCOL, _UDP, _OUTGOING, _TIMESTAMPNS = 0x0003, 17, 4, 35
POLL_INTERVAL_S, STALL_MS = 0.01, 50


def main() -> None:
    """Capture heartbeats until the process is killed. The output is line-buffered, so a kill loses
    nothing.
    """
    path, interface, port = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(2))
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    with (
        path.open("a", buffering=1) as out,
        socket.socket(socket.AF_PACKET, kind, socket.htons(_EVERY_PROTOCOL)) as sock,
    ):
        sock.bind((interface, _EVERY_PROTOCOL))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
        sock.setsockopt(socket.SOL_SOCKET, _TIMESTAMPNS, 1)
        while True:
            started_at = time.monotonic()
            readable, _, _ = select.select([sock], [], [], POLL_INTERVAL_S)
            late_ms = (time.monotonic() - started_at - POLL_INTERVAL_S) * 1_000
            if late_ms > STALL_MS:
                out.write(f"stall {time.time_ns()} {late_ms:.0f}\n")
            if readable:
                _record_packet(sock, port, out.write)


def _record_packet(sock: socket.socket, port: int, write: object) -> None:
    packet, ancillary, _, address = sock.recvmsg(2048, 64)
    header_bytes = (packet[0] & 0x0F) * 4
    is_udp = packet[0] >> 4 == 4 and packet[9] == _UDP
    if address[2] == _OUTGOING or not is_udp:
        return
    if int.from_bytes(packet[header_bytes + 2 : header_bytes + 4], "big") != port:
        return
    for level, kind, data in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, _TIMESTAMPNS):
            seconds, nanoseconds = struct.unpack("qq", data)
            assert callable(write)
            write(f"{seconds * 1_000_000_000 + nanoseconds}\n")


if __name__ == "__main__":
    main()
