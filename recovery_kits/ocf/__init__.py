"""The `ocf` recovery kit, which runs Pacemaker's OCF resource agents as single-instance resources."""

from recovery_kits.ocf.kit import OcfKit

__all__ = ["OcfKit"]
