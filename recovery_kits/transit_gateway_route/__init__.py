"""The `transit-gateway-route` recovery kit, which routes a destination to the active node's VPC.

See README.md in this package.
"""

from recovery_kits.transit_gateway_route.kit import TransitGatewayRouteKit
from recovery_kits.transit_gateway_route.parameters import TransitGatewayRouteParameters

__all__ = ["TransitGatewayRouteKit", "TransitGatewayRouteParameters"]
