"""A minimal fake AWS for cases that the test server cannot produce: a slow move, device lookup, and no IMDS.

As in EC2, a move is accepted immediately and becomes visible only after several polls (EC2 API reference,
AssignPrivateIpAddresses: "Remapping an IP address is an asynchronous operation"). Until then, a search finds
the address on no ENI.
"""

from dataclasses import dataclass, field
from typing import Any

from agent.aws import AwsError, AwsFault
from recovery_kits.contract import Authority

ADDRESS = "10.0.3.50"


@dataclass
class Devices:
    """A fake instance identity that maps device names to ENIs, without requiring the devices to exist."""

    interfaces: dict[str, str]  # device -> ENI
    instance_id: str = "i-0123456789abcdef0"
    region: str = "ap-northeast-1"
    availability_zone: str = "ap-northeast-1a"

    def interface(self, device: str) -> str:
        """Return the device's ENI, like `Machine.interface`."""
        if device in self.interfaces:
            return self.interfaces[device]
        raise AwsError(
            AwsFault.NOT_FOUND,
            "instance metadata",
            "NoSuchDevice",
            text=f"the network device {device} does not exist",
        )


@dataclass
class SlowAws:
    """A fake `Aws` with one address, on the ENI `holder`. A move completes after a set number of polls."""

    holder: str
    polls_until_moved: int = 0
    known: Devices = field(default_factory=lambda: Devices({}))  # The cached identity.
    fresh: Devices | None = None  # The identity that IMDS reports now, or None if IMDS is down.
    calls: list[str] = field(default_factory=list)
    _taker: str = ""
    _polls: int = 0

    async def ec2(
        self,
        operation: str,
        *,
        authority: Authority | None = None,
        role: str | None = None,
        **parameters: Any,
    ) -> dict[str, Any]:
        """Start moving the address, or describe the ENI that has it."""
        assert role is None
        self.calls.append(operation)
        if operation == "assign_private_ip_addresses":
            assert authority is not None
            assert parameters["AllowReassignment"]
            self._taker, self._polls = parameters["NetworkInterfaceId"], 0
            return {}
        assert operation == "describe_network_interfaces"
        if "NetworkInterfaceIds" not in parameters:  # A search for the address on any ENI.
            shown = [] if self._taker else [{"NetworkInterfaceId": self.holder}]
            return {"NetworkInterfaces": shown}
        self._polls += 1
        if self._taker and self._polls > self.polls_until_moved:
            self.holder, self._taker = self._taker, ""
        has = [{"PrivateIpAddress": ADDRESS}] if parameters["NetworkInterfaceIds"] == [self.holder] else []
        return {"NetworkInterfaces": [{"VpcId": "vpc-0", "PrivateIpAddresses": has}]}

    async def call(self, service: Any, operation: str, **parameters: Any) -> dict[str, Any]:
        """Fail the test, because the kit must not call any service other than EC2."""
        raise AssertionError((service, operation, parameters))

    async def identity(self) -> Devices:
        """Return the cached identity."""
        return self.known

    async def refresh_identity(self) -> Devices:
        """Read the identity from the fake IMDS again and cache it."""
        if self.fresh is None:
            raise AwsError(AwsFault.NETWORK, "instance metadata", "TimedOut", text="no answer")
        self.known = self.fresh
        return self.known
