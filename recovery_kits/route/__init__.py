"""The `route` recovery kit, which points VPC routes for a virtual IP address at the active node.

See README.md in this package.
"""

from recovery_kits.route.kit import RouteKit
from recovery_kits.route.parameters import RouteParameters

__all__ = ["RouteKit", "RouteParameters"]
