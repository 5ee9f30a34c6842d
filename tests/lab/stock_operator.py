"""An operator who types the manual's commands on terminals of stock instances, and watches the cluster."""

import json
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from agent.api.reports import HierarchyView
from tests.lab import page
from tests.lab.cluster import GuestClient
from tests.lab.postgresql_example import OTHER
from tests.lab.stock_instances import TIMEOUT_S, StockInstances
from tests.machines.machine import CommandFailedError, wait_until
from tests.machines.reference import CLIENTS, VIRTUAL_ADDRESS, false_on_api_error

TYPIST = Path(__file__).with_name("typist.py").read_text()
CONSENT = {r"\[(y/N|Y/n)\] ": "y"}
SERVICE_URL = f"http://{VIRTUAL_ADDRESS}:8000/"
CURL = ("curl", "--silent", "--fail", "--interface", CLIENTS[0], "--connect-timeout", "5", "--max-time", "60")
WAIT_TIMEOUT_S = 600.0
POLL_INTERVAL_S = 5.0  # Each request takes time from an emulated guest.
_ERASED_LINE = re.compile(r"(?m)^.*\r\x1b\[K")  # Such as the frames of a spinner.


class Operator:
    """Runs commands and prints a transcript. `uploads` lists all that the application has acknowledged."""

    def __init__(self, lab: StockInstances) -> None:
        self.lab = lab
        self.uploads: list[str] = []
        self._numbers = count(1)

    def type(self, node: str, text: str, *, user: str = "root", answers: Mapping[str, str] = CONSENT) -> str:
        """Run shell commands on a terminal in the user's home directory, and return their output."""
        shell = ("runuser", "--user", user, "--", "bash", "-euc", f"cd\n{text}")
        argv = ("python3", "-I", "-S", "-c", TYPIST, json.dumps(dict(answers)), *shell)
        log = f"{node}.terminal-{next(self._numbers):03}.log"
        started = time.monotonic()
        process = self.lab.guests[node].spawn(*argv, log=log, env={"TERM": "dumb"})
        code = process.wait(TIMEOUT_S)
        output = _ERASED_LINE.sub("", process.log.read_bytes().decode()).replace("\r", "")
        print(f"{node}$ {text.strip()}\n{output}[{time.monotonic() - started:.0f} s]", flush=True)
        if code != 0:
            raise CommandFailedError(node, (text,), -1 if code is None else code, output)
        return output

    def follow(self, step: page.Step, *, user: str = "root") -> str:
        """Run a shell block where the page says, consent to its questions, and return its output."""
        if step.nodes[0] in self.lab.guests:
            with ThreadPoolExecutor() as pool:
                return "".join(pool.map(lambda node: self.type(node, step.text, user=user), step.nodes))
        env = self.lab.workstation_environment() if step.nodes == (page.WORKSTATION,) else {}
        output = self.lab.vpc.run("bash", "-euc", step.text, env=env, stdin="y\n", timeout_s=WAIT_TIMEOUT_S)
        print(f"{step.nodes[0]}$ {step.text}{output}", flush=True)
        return output

    def wait(self, condition: Callable[[], object], description: str) -> None:
        """Wait for a condition, which counts as false while an agent does not respond."""
        started = time.monotonic()
        wait_until(false_on_api_error(condition), WAIT_TIMEOUT_S, description, POLL_INTERVAL_S)
        print(f"{description} [{time.monotonic() - started:.0f} s]", flush=True)

    def read_hierarchy(self, node: str) -> HierarchyView:
        """Return a node's view of the only hierarchy."""
        (hierarchy,) = GuestClient(self.lab.guests[node]).status().hierarchies
        return hierarchy

    def wait_protected(self) -> str:
        """Wait until one node serves clients and the other can take over. Return the owner."""

        def is_protected() -> bool:
            owner = self.read_hierarchy("db-01").owner
            if owner is None:
                return False
            view = self.read_hierarchy(owner)
            vote = view.authority.votes.get(OTHER[owner]) if view.authority else None
            is_mirrored = any(resource.kit == "mirror" for resource in view.resources)
            return (
                view.nodes[owner].phase == "running"
                and view.nodes[OTHER[owner]].eligible
                and (not is_mirrored or len(view.in_sync) == len(view.nodes))
                and vote is not None
                and vote.left_ms is not None
            )

        self.wait(is_protected, "the service has a standby")
        owner = self.read_hierarchy("db-01").owner
        assert owner is not None
        return owner

    def fetch(self, url: str = SERVICE_URL) -> list[str]:
        """Wait until a client gets a response from the URL, and return its lines."""
        lines: list[str] = []

        def responds() -> bool:
            lines[:] = self.lab.vpc.run(*CURL, url, check=False, timeout_s=WAIT_TIMEOUT_S).split()
            return bool(lines)

        self.wait(responds, f"{url} responds")
        return lines

    @contextmanager
    def uploading(self) -> Iterator[list[str]]:
        """Upload every few seconds during the block, and assert that no acknowledged upload was ever lost.

        Yield the list of the uploads that fail.
        """
        failures: list[str] = []
        has_ended = threading.Event()

        def upload() -> None:
            while True:
                name = f"upload-{next(self._numbers)}"
                response = self.lab.vpc.run(
                    *CURL, "--data", name, SERVICE_URL, check=False, timeout_s=WAIT_TIMEOUT_S
                )
                (self.uploads if name in response.split() else failures).append(name)
                if has_ended.wait(2 * POLL_INTERVAL_S):
                    return

        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(upload)
            try:
                yield failures
            finally:
                has_ended.set()
            client.result()
        stored = self.fetch()
        print(f"{len(self.uploads)} uploads so far; {len(failures)} failed in this step", flush=True)
        assert [name for name in self.uploads if name not in stored] == []
