"""The program that measures an outage on the lab's client instance, by writing to the database repeatedly.

Usage: `write_probe HOST PORT MARKER LIFETIME_S GRACE_S`. After its first acknowledged write, the program
writes a line to the existing file MARKER. When MARKER is deleted, it waits up to GRACE_S for one more
acknowledged write, and prints its measurement as JSON.

Kagemusha is not installed on the client, so this module may import only the standard library and the modules
that `agent.cli.lab.client` sends with it.
"""

from __future__ import annotations

import json
import socket
import sys
import time
from pathlib import Path

from agent.config.toml.host_port import HostPort
from agent.guided.outage_probe import CONNECT_TIMEOUT_S, PROBE_INTERVAL_S, OutageProbe

WRITE_TIMEOUT_S = 1.0
FIRST_WRITE_TIMEOUT_S = 20.0


class WriteProbe(OutageProbe):
    """An outage probe for which only an acknowledged write is a success.

    An open port is not enough, because a database whose mirror is blocked still accepts connections.
    """

    def __init__(self, address: HostPort) -> None:
        super().__init__(address)
        self.lost_writes = self._last_line = 0

    def can_connect(self) -> bool:
        """Write one line, and return whether the database acknowledged it with its line number."""
        try:
            with socket.create_connection(self._address, CONNECT_TIMEOUT_S) as connection:
                connection.settimeout(WRITE_TIMEOUT_S)
                connection.sendall(b"kage lab check\n")
                line = int(connection.recv(64).removeprefix(b"ok "))
        except (OSError, ValueError):
            return False
        # A line number is assigned twice only if the database has lost acknowledged lines.
        self.lost_writes += max(0, self._last_line + 1 - line)
        self._last_line = line
        return True

    def wait_for_write(self, timeout_s: float) -> bool:
        """Return whether a write that starts from now on is acknowledged within `timeout_s`."""
        start = time.monotonic()
        while not self._success_times or self._success_times[-1] < start:
            if time.monotonic() > start + timeout_s:
                return False
            time.sleep(PROBE_INTERVAL_S)
        return True

    @property
    def writes(self) -> int:
        """Return the number of acknowledged writes."""
        return len(self._success_times)


def main(arguments: list[str]) -> None:
    """Measure until the marker file is deleted. Exit with an error if the measurement is incomplete."""
    host, port, path, lifetime_s, grace_s = arguments
    marker, deadline = Path(path), time.monotonic() + float(lifetime_s)
    probe = WriteProbe(HostPort(host, int(port)))
    with probe:
        if not probe.wait_for_write(FIRST_WRITE_TIMEOUT_S):
            sys.exit(f"the database at {host}:{port} acknowledges no write")
        with marker.open("r+") as file:  # This mode does not recreate the marker of a cancelled measurement.
            file.write("measuring\n")
        while marker.exists():
            if time.monotonic() > deadline:
                marker.unlink(missing_ok=True)
                sys.exit(f"the measurement was not collected within {lifetime_s} s")
            time.sleep(PROBE_INTERVAL_S)
        outage_ended = probe.wait_for_write(float(grace_s))
    outage_ms = probe.longest_gap_ms if outage_ended else None
    result = {"outage_ms": outage_ms, "writes": probe.writes, "lost_writes": probe.lost_writes}
    sys.stdout.write(json.dumps(result) + "\n")
