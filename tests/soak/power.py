"""Controls the hosts' power, and boots a host that has rebooted or reset itself."""

import threading

from tests.machines.reference import NODES
from tests.soak.history import History, Note, Reset
from tests.soak.hosts import Hosts


class Power:
    """The power supply of the hosts."""

    def __init__(self, hosts: Hosts, history: History) -> None:
        self._hosts, self._history = hosts, history
        self._locks = {node: threading.Lock() for node in NODES}
        self.disconnected = set[str]()  # The hosts that stay off.
        self.expected = set[str]()  # The hosts whose next boot follows no reset.

    def cut(self, node: str) -> None:
        """Cut a host's power until it is removed from `disconnected`."""
        with self._locks[node]:
            self.disconnected.add(node)
            self.expected.add(node)
            self._history.add(Note(*self._history.instant(), f"{node} loses power"))
            self._hosts.cut_power(node)

    def boot_if_off(self, node: str) -> None:
        """Boot a host that is off although it has power."""
        with self._locks[node]:
            if node in self.disconnected or self._hosts.is_up(node):
                return
            now = self._history.instant()
            self._history.add(Note(*now, f"{node} boots") if node in self.expected else Reset(*now, node))
            self._hosts.boot(node)
            self.expected.discard(node)
