"""The `lb-health` recovery kit, which answers load balancer health checks. See README.md."""

from recovery_kits.lb_health.kit import LbHealthKit, LbHealthParameters

__all__ = ["LbHealthKit", "LbHealthParameters"]
