"""The `haproxy` recovery kit, which runs HAProxy as a load balancer. See README.md in this directory."""

from recovery_kits.haproxy.kit import HaproxyKit
from recovery_kits.haproxy.parameters import HaproxyParameters

__all__ = ["HaproxyKit", "HaproxyParameters"]
