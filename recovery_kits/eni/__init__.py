"""The `eni` recovery kit, which attaches a network interface to the active node.

See README.md in this package.
"""

from recovery_kits.eni.kit import EniKit, EniParameters

__all__ = ["EniKit", "EniParameters"]
