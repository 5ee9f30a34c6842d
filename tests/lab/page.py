"""Run the shell blocks of a documentation page verbatim in the lab's guests.

Each block follows a line such as `On db-01:` or `On both nodes:`, which determines where the block runs.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from tests.lab.guest import Guest
from tests.lab.lab import NODES, VmLab

WORKSTATION, CLIENT = "your workstation", "a client"  # Hosts that are not guests.
APPLICATION_SERVERS = ("app-01", "app-02")
_GROUPS = {"both nodes": NODES, "both application servers": APPLICATION_SERVERS}
_PLACES = "|".join((*_GROUPS, *NODES, WORKSTATION, CLIENT))
BLOCK = re.compile(rf"^On ({_PLACES}):\n\n```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Step:
    """One shell block of a documentation page, and the nodes on which to run it."""

    nodes: tuple[str, ...]
    text: str


def steps(page: str) -> list[Step]:
    """Extract the shell blocks from the Markdown text of a page or section, in order."""
    return [Step(_GROUPS.get(where, (where,)), text) for where, text in BLOCK.findall(page)]


class PageRunner:
    """Runs the shell blocks of a documentation page in the lab's guests, as a reader of the page would."""

    def __init__(self, lab: VmLab, timeout_s: float) -> None:
        """Store the lab, and the timeout that applies to each shell block."""
        self._lab, self._timeout_s = lab, timeout_s

    def run_step(self, step: Step) -> list[str]:
        """Run a shell block on all of its nodes in parallel, and return the output of each node."""
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda node: self.run_on(self._lab.guests[node], step.text), step.nodes))

    def run_on(self, guest: Guest, text: str) -> str:
        """Run a shell block in one guest and return its output."""
        return guest.shell(text, timeout_s=self._timeout_s)
