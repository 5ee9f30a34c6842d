"""The `route53` recovery kit, which points a DNS record at the active node. See README.md in this package."""

from recovery_kits.route53.kit import Route53Kit
from recovery_kits.route53.parameters import Route53Parameters

__all__ = ["Route53Kit", "Route53Parameters"]
