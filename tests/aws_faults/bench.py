"""A harness that runs the actions of one AWS recovery kit under injected faults and classifies their
outcomes.
"""

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any

from recovery_kits.contract import Check, Kit, KitError, Unanswered
from tests.aws_server import AwsServer, Rule
from tests.aws_server.fixtures import KEY
from tests.kits.aws_harness import Agent

LONG_READ_TIMEOUT_S = 30.0  # The read timeout while no fault is injected.
SHORT_READ_TIMEOUT_MS = (
    700  # The read timeout for slow and hanging calls. Garbage collection alone can take 0.4 s.
)
ACTION_TIMEOUT_S = 120.0  # An action that takes longer is considered hung.
READS = ("*:Describe*", "*:Search*", "*:Get*", "route53:GET *")
CHANGES = {
    "ebs": "ec2:*Volume",
    "elastic-ip": "ec2:*Address",
    "eni": "ec2:*NetworkInterface",
    "private-ip": "ec2:Assign*",
    "route": "ec2:*Route",
    "route53": "route53:POST *",
    "target-group": "*:*Targets",
    "transit-gateway-route": "ec2:*TransitGatewayRoute",
}


class ReadTimeoutSwitch:
    """A switch for the read timeout of an agent's AWS session.

    Tests use a long timeout while no fault is injected, because the test host may be busy.
    """

    def __init__(self, agent: Agent) -> None:
        self._aws, self.original_s = agent.aws, agent.aws._read_s
        # Cached per timeout, because a client's timeout is fixed.
        self._clients = {self.original_s: agent.aws._clients}

    def set(self, read_s: float) -> None:
        """Use the read timeout `read_s` for all subsequent calls."""
        self._aws._read_s, self._aws._clients = read_s, self._clients.setdefault(read_s, {})

    def close(self) -> None:
        """Restore the session's original timeout, and close the clients that were created for other
        timeouts.
        """
        self.set(self.original_s)
        for read_s, clients in self._clients.items():
            for client in clients.values() if read_s != self.original_s else ():
                client.close()


@dataclass
class Bench:
    """A recovery kit under test, together with its agent and the fake AWS server that it calls."""

    agent: Agent
    server: AwsServer
    kit: Kit[Any]
    read_timeout: ReadTimeoutSwitch

    def inject_faults(self, *rules: Rule) -> None:
        """Apply the fault `rules` to the kit's calls only. Without arguments, disable fault injection."""
        for rule in rules:
            rule.key = KEY
        self.server.control.set_faults(*rules)
        self.read_timeout.set(self.read_timeout.original_s if rules else LONG_READ_TIMEOUT_S)

    def outcome(self, action: str) -> str:
        """Run a kit action and return its outcome as the agent would classify it: "OK", "FAILED" or
        "UNKNOWN".
        """
        return self.agent.runner.run(_outcome(getattr(self.kit, action)()))

    def operations(self) -> list[str]:
        """Return the AWS operations that the kit has called, in order."""
        return [call.operation for call in self.server.control.journal() if call.key == KEY]


async def _outcome(action: Coroutine[Any, Any, Check | None]) -> str:
    try:
        async with asyncio.timeout(ACTION_TIMEOUT_S):
            check = await action
    except Unanswered:
        return "UNKNOWN"
    except KitError:
        return "FAILED"
    return check.health.name if check else "OK"
