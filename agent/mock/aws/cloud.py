"""The client of the process that serves a mock account.

The process runs in the VPC's network namespace and its client does not, so they share a Unix socket.
"""

import http.client
import json
import pickle
import socket
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from agent.mock.aws.account import Account
from agent.system.processes.programs import PYTHON_MODULE

ACCOUNT_FILE = "account.pickle"
SOCKET_FILE = "cloud.sock"
REQUEST_TIMEOUT_S = 60.0

State = Literal["running", "stopping", "stopped", "pending"]


@dataclass(frozen=True)
class Route:
    """The route to one destination in one route table."""

    table: str
    destination: str
    node: str | None  # None if the route is missing, or leads to no node.
    is_active: bool  # False if the route is missing, or its instance is not running.


@dataclass(frozen=True)
class Denial:
    """A call that IAM has denied."""

    action: str
    resource: str

    def __str__(self) -> str:
        return f"{self.action} on {self.resource}"


class Cloud:
    """The client of the process whose files are in `directory`, which the nodes must not be able to write.

    A request raises OSError if the process is not running.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def prepare(self, account: Account, inside: Path | None = None) -> list[str]:
        """Store `account`, and return the command that serves it until it is killed.

        Run the command as root of the VPC's network namespace, once that has its subnets and both addresses.
        `inside` is the path at which the command sees the directory, if that differs.
        """
        (self._directory / ACCOUNT_FILE).write_bytes(pickle.dumps(account))
        return [*PYTHON_MODULE, "agent.mock.aws.server", str(inside or self._directory)]

    def is_ready(self) -> bool:
        """Return whether the process serves the account."""
        try:
            self.states()
        except FileNotFoundError, ConnectionError:
            return False
        return True

    def routes(self) -> list[Route]:
        """Return where the routes of the configuration lead."""
        return [Route(**fields) for fields in self._request("routes")]

    def denied_calls(self) -> list[Denial]:
        """Return the distinct calls that IAM has denied, including dry runs, oldest first."""
        return [Denial(*call.split(" on ", 1)) for call in self._request("denied")]

    def states(self) -> dict[str, State]:
        """Return the state of each node's instance.

        After StopInstances or StartInstances, an instance is "stopping" or "pending" until `set_power`. EC2
        therefore never confirms the fencing of a node that still runs.
        """
        return dict(self._request("states"))

    def set_power(self, node: str, *, is_on: bool) -> None:
        """Record that the node has been powered on or off."""
        self._request("power", [node, is_on])

    def _request(self, name: str, body: object = None) -> Any:
        return request_control(self._directory / SOCKET_FILE, f"/{name}", body)


def request_control(path: Path, target: str, body: object = None) -> Any:
    """Send `body` as JSON to the Unix socket at `path`, and return the decoded response.

    Raise ValueError if the server rejects the request.
    """
    with closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.sock.settimeout(REQUEST_TIMEOUT_S)
        connection.sock.connect(str(path))
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, target, data)
        response = connection.getresponse()
        text = response.read()
    if response.status != 200:
        raise ValueError(f"{target}: {text.decode(errors='replace')}")
    return json.loads(text)
