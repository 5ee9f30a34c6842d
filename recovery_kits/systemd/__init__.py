"""The `systemd` recovery kit, which starts, stops and monitors one systemd unit."""

from recovery_kits.systemd.kit import SystemdKit

__all__ = ["SystemdKit"]
