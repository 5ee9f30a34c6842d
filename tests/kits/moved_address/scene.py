"""The interface through which shared tests drive both the `elastic-ip` and the `private-ip` kit."""

from collections.abc import Callable
from typing import Any, Protocol

from recovery_kits.contract import ALWAYS, Authority, Kit
from tests.aws_server import AwsServer
from tests.kits.aws_harness import Agent

Run = Callable[[Any], Any]
MOVE, DESCRIBE = "move", "look"  # Placeholders that each scene maps to its EC2 operations.


class Scene(Protocol):
    """An AWS setup in which db-01 has an address and another node can take it over."""

    @property
    def server(self) -> AwsServer: ...
    @property
    def tag(self) -> str: ...
    @property
    def taker(self) -> str:
        """Return the name of the node that takes over the address."""

    @property
    def operations(self) -> dict[str, str]:
        """Return the kit's EC2 operations for moving and describing the address, keyed by their
        placeholders.
        """

    def interface(self, node: str) -> str:
        """Return the id of the ENI that receives the address on the node."""

    def instance(self, node: str) -> str: ...

    def holder(self) -> str:
        """Return the name of the node that has the address."""

    def kit(self, agent: Agent, node: str, authority: Authority = ALWAYS, **changes: Any) -> Kit[Any]:
        """Create the node's kit, which uses `agent`'s AWS session. `changes` overrides the default
        parameters.
        """

    def late_kit(self, agent: Agent) -> Kit[Any]:
        """Create a kit for db-01 whose restore sends a change, which a test can then delay."""
