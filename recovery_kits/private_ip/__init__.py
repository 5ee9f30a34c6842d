"""The `private-ip` recovery kit, which moves a secondary private IP address between nodes in one subnet.

See README.md in this package.
"""

from recovery_kits.private_ip.kit import PrivateIpKit, PrivateIpParameters

__all__ = ["PrivateIpKit", "PrivateIpParameters"]
