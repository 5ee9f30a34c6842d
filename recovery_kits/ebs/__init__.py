"""The `ebs` recovery kit, which attaches an EBS volume to the active node. See README.md in this package."""

from recovery_kits.ebs.kit import EbsKit, EbsParameters

__all__ = ["EbsKit", "EbsParameters"]
