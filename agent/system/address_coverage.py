"""Decides from the sockets of a hierarchy's units whether clients can reach them at a virtual IP address.

A socket *covers* an address if it is bound to that address, or to a wildcard that includes it.

Invariants:
- An address counts as missed only on evidence: a unit listens elsewhere, and nothing is known to cover it.
"""

from ipaddress import ip_address

import msgspec

from agent.core.text.phrases import Phrase, message
from agent.system.text import shell_word

STARTUP_S = 30.0  # A unit may take this long after its start to open all of its ports.
# These kits can lead clients to a node's own address, so that they need no virtual one.
ENTRY_POINT_KITS = frozenset({"elastic-ip", "lb-health", "route53", "target-group"})


class Listener(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """The local end of a socket that waits for clients on other hosts."""

    port: int
    protocol: str  # "TCP" or "UDP"
    address: str
    is_dual_stack: bool = False  # The socket is bound to "::", and also accepts IPv4.

    @property
    def is_wildcard(self) -> bool:
        """Return whether the socket also accepts the addresses that the host gets later."""
        return ip_address(self.address).is_unspecified

    def covers(self, address: str) -> bool:
        """Return whether the socket receives what clients send to its port at `address`."""
        own = ip_address(self.address)
        wanted = ip_address(address)
        return own == wanted or (self.is_wildcard and (own.version == wanted.version or self.is_dual_stack))


class UnitSockets(msgspec.Struct, frozen=True, kw_only=True):
    """The listeners of one unit, including those of the services that it wraps."""

    unit: str
    listeners: list[Listener] = []
    is_starting: bool = False  # The unit may still open further ports.
    is_activated: bool = False  # systemd binds the addresses in a socket unit, so a restart changes none.

    def covers(self, address: str) -> bool:
        """Return whether any socket of the unit covers `address`."""
        return any(listener.covers(address) for listener in self.listeners)

    def binds_individually(self, address: str) -> bool:
        """Return whether the unit binds a port to single addresses of the same family as `address`."""
        version = ip_address(address).version
        wildcards = [listener for listener in self.listeners if listener.is_wildcard]
        open_ports = {
            (listener.protocol, listener.port) for listener in wildcards if listener.covers(address)
        }
        return any(
            ip_address(listener.address).version == version
            and (listener.protocol, listener.port) not in open_ports
            for listener in self.listeners
        )

    def describe_miss(self, address: str, node: str) -> Phrase:
        """Return the clause that names a port on which the unit does not listen at `address`."""
        first = min(self.listeners)
        return message(
            "address-missed",
            unit=self.unit,
            node=node,
            protocol=first.protocol,
            port=first.port,
            bound=first.address,
            address=address,
        )


class Coverage(msgspec.Struct, frozen=True, kw_only=True):
    """The sockets of a hierarchy's units on one node, as they concern one virtual IP address."""

    address: str
    units: list[UnitSockets] = []
    # Another program listens at the address, or a container runtime or a NAT rule may forward its ports.
    is_served_otherwise: bool = False

    @property
    def is_covered(self) -> bool:
        """Return whether a socket of any unit covers the address."""
        return any(unit.covers(self.address) for unit in self.units)

    @property
    def is_starting(self) -> bool:
        """Return whether any unit may still open further ports."""
        return any(unit.is_starting for unit in self.units)

    def find_miss(self) -> UnitSockets | None:
        """Return a unit that listens only elsewhere if nothing serves the address, and otherwise None."""
        if self.is_covered or self.is_served_otherwise:
            return None
        return next((unit for unit in self.units if unit.listeners), None)

    def describe_warning(self, node: str) -> Phrase | None:
        """Return the warning that the units miss the address on `node`, or None if they do not."""
        if (unit := self.find_miss()) is None:
            return None
        command = f"sudo kage protect {shell_word(unit.unit)}"
        return message("address-missed-warning", why=unit.describe_miss(self.address, node), command=command)
