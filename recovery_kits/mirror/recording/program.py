"""The main program of the helper processes: the recorder, the copier and the guard of a write hold."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path

from agent.system.memory import protect_from_memory_pressure
from recovery_kits.mirror.recording import hold
from recovery_kits.mirror.recording.controls import MdControls
from recovery_kits.mirror.recording.copier import Copier
from recovery_kits.mirror.recording.record import BlockRecord
from recovery_kits.mirror.recording.recorder import Recorder
from recovery_kits.mirror.server.identity import set_process_name

RECORDER, COPIER, GUARD = "kage-recorder", "kage-copier", hold.PROCESS_NAME
READY = b"!"
_MAX_SUBJECT_BYTES = 4_096


def main(path: str, role: str, limit_s: str) -> None:
    """Connect to the agent's socket at `path`, and run `role` in a detached child process.

    The child waits for a line with the record's directory, or with the array's name for a guard. `limit_s`
    limits each write hold.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.connect(path)
    if os.fork():
        os._exit(0)
    try:
        os.setsid()
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in (0, 1, 2):
            os.dup2(null, descriptor)
        set_process_name(role)
        protect_from_memory_pressure()  # The relay and the disk server log the same refusals.
        subject, newline, _ = sock.recv(_MAX_SUBJECT_BYTES).decode().partition("\n")
        if not newline:  # The agent no longer needs this spare.
            return
        if role == GUARD:
            sock.sendall(READY)
            hold.guard(sock, MdControls(subject), float(limit_s))
        else:
            _run_with_record(sock, role, BlockRecord(Path(subject)), float(limit_s))
    finally:
        os._exit(0)  # Other threads may be blocked in the kernel.


def _run_with_record(sock: socket.socket, role: str, record: BlockRecord, limit_s: float) -> None:
    record.lock()
    sock.sendall(READY)  # This fails if the agent has given up, so no helper starts to work unnoticed.
    try:
        (Recorder if role == RECORDER else Copier)(sock, record, limit_s).run()
    except OSError as error:
        record.report_error(error)
    finally:
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
