"""The `ip` recovery kit, which adds a virtual IP address to a network device of the active node."""

from recovery_kits.ip.kit import IpKit

__all__ = ["IpKit"]
