"""The `link` recovery kit, which probes the hosts that a hierarchy needs. See README.md in this directory."""

from recovery_kits.link.kit import LinkKit, LinkParameters

__all__ = ["LinkKit", "LinkParameters"]
