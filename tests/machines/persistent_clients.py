"""Clients that never reconnect, and their server, to show which connections survive a fault."""

import itertools
import json
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.machines.machine import OPERATION_TIMEOUT_S, Machine, Process, WaitTimeoutError, wait_until

TCP_KINDS = ("talk", "push", "idle")
_PROGRAM = (sys.executable, "-I", "-S", str(Path(__file__).with_name("persistent_endpoints.py")))
_POLL_INTERVAL_S = 0.1
_numbers = itertools.count()


class ClientState(NamedTuple):
    """The state of one client."""

    kind: str
    backend: str  # The name in the first response.
    end: str  # "reset", "closed", "refused", "moved" (to another backend), "hung", or "" if it is alive.
    stall_s: float  # The longest time between two responses, which are requested every 0.5 s.
    received_s: float  # The monotonic time of the last response.


def start_server(machine: Machine, name: str, address: str, port: int) -> Process:
    """Start a server that answers with `name`, and wait until it listens. UDP is bound to `address`."""
    server = machine.spawn(*_PROGRAM, "serve", name, address, str(port), log=f"{name}.{next(_numbers)}.log")
    wait_until(lambda: "ready" in server.log.read_text(), OPERATION_TIMEOUT_S, f"{name} listens")
    return server


def count_ends(states: Iterable[ClientState]) -> dict[str, int]:
    """Count the clients by how they ended. Those that are alive count as "kept"."""
    return dict(Counter(state.end or "kept" for state in states))


class PersistentClients:
    """A group of clients. Those on different `sources` share their ports, so that NAT has to change some."""

    def __init__(
        self,
        machine: Machine,
        destination: tuple[str, int],
        sources: Sequence[str],
        kinds: Sequence[str] = TCP_KINDS,
        count: int = 300,
        *,
        first_port: int = 20_000,
    ) -> None:
        name = f"clients.{next(_numbers)}"
        self._file = machine.logs / f"{name}.json"
        plan = [
            (
                kinds[index * len(kinds) // count],
                sources[index % len(sources)],
                first_port + index // len(sources),
            )
            for index in range(count)
        ]
        arguments = (str(self._file), destination[0], str(destination[1]), json.dumps(plan))
        self._process = machine.spawn(*_PROGRAM, "connect", *arguments, log=f"{name}.log")

    def states(self) -> list[ClientState]:
        """Return the clients' states, which are at most half a second old."""
        wait_until(self._file.exists, OPERATION_TIMEOUT_S, "the clients have started")
        return [ClientState(*state) for state in json.loads(self._file.read_text())]

    def wait_connected(self) -> list[ClientState]:
        """Wait until every client has received a response, and return their states."""
        states = self._wait_for_responses(0.0, OPERATION_TIMEOUT_S)
        assert count_ends(states) == {"kept": len(states)}, count_ends(states)
        return states

    def verify(self, timeout_s: float = OPERATION_TIMEOUT_S) -> list[ClientState]:
        """Let the idle clients talk, wait until every client has a new response or has ended, and report."""
        since_s = time.monotonic()
        self._process.send(signal.SIGUSR1)
        return self._wait_for_responses(since_s, timeout_s)

    def stop(self) -> None:
        """Close all connections."""
        self._process.stop()

    def _wait_for_responses(self, since_s: float, timeout_s: float) -> list[ClientState]:
        def is_waiting(state: ClientState) -> bool:
            return not state.end and state.received_s <= since_s

        with suppress(WaitTimeoutError):
            wait_until(
                lambda: not any(map(is_waiting, self.states())), timeout_s, "responses", _POLL_INTERVAL_S
            )
        return [state._replace(end="hung") if is_waiting(state) else state for state in self.states()]
