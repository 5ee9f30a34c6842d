"""The `target-group` recovery kit, which registers the active node in Elastic Load Balancing target groups.

See README.md in this package.
"""

from recovery_kits.target_group.kit import TargetGroupKit, TargetGroupParameters

__all__ = ["TargetGroupKit", "TargetGroupParameters"]
