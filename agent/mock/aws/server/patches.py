"""Installation of the moto patches, including fixes for route behavior that affects a failover.

Two further patches cache work that moto repeats for every call. The patches apply to the whole process and
were written against moto 5.2.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import chain
from typing import Any

from moto import backends
from moto.core import responses, utils
from moto.ec2.exceptions import RouteAlreadyExistsError
from moto.ec2.models.route_tables import Route, RouteBackend
from moto.ec2.responses.route_tables import RouteTables

from agent.mock.aws.server import iam

Patch = tuple[object, str, object]  # The owner, the name of its attribute, and the replacement.

_moto_create_route = RouteBackend.create_route
_moto_replace_route = RouteBackend.replace_route
# moto scans its package directory and a class's methods on every call, although the results never change.
_modules = tuple(backends.list_of_moto_modules())
_method_names = cache(utils.method_names_from_class)


def install(*more: Iterable[Patch]) -> None:
    """Apply the mock's patches to moto, and then those in `more`. This function is idempotent."""
    os.environ["MOTO_EC2_LOAD_DEFAULT_AMIS"] = "false"  # moto would load 1,300 images for each account.
    for owner, name, replacement in chain(_patches(), iam.patches(), *more):
        setattr(owner, name, replacement)


def _patches() -> Iterator[Patch]:
    yield backends, "list_of_moto_modules", lambda: _modules
    yield responses, "method_names_from_class", _method_names
    yield RouteBackend, "create_route", _create_route
    yield RouteBackend, "replace_route", _replace_route
    yield Route, "instance_id", property(_instance_id)
    yield Route, "network_interface_id", property(_network_interface_id)
    yield Route, "state", property(_state)
    yield RouteTables, "create_route", _create_route_response
    yield RouteTables, "replace_route", _replace_route_response


def _with_dry_run(handler: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Make a request handler honor `DryRun`. Unpatched moto applies such a change to a route."""

    def handle(response: Any) -> Any:
        response.error_on_dryrun()
        return handler(response)

    return handle


_create_route_response = _with_dry_run(RouteTables.create_route)
_replace_route_response = _with_dry_run(RouteTables.replace_route)


def _create_route(
    backend: Any, route_table_id: str, destination_cidr_block: str | None, *args: Any, **kwargs: Any
) -> Any:
    """Reject a second route to the same destination. Unpatched moto overwrites the first route.

    Unpatched moto also forgets the prefix list of a route whose target is an ENI.
    """
    ipv6 = args[0] if args else kwargs.get("destination_ipv6_cidr_block")
    prefix_list = args[1] if len(args) > 1 else None
    destination = destination_cidr_block or ipv6 or prefix_list
    routes, key = backend.get_route_table(route_table_id)._routes, f"{route_table_id}~{destination}"
    if key in routes:
        raise RouteAlreadyExistsError(str(destination))
    route = _moto_create_route(backend, route_table_id, destination_cidr_block, *args, **kwargs)
    if prefix_list:
        routes[key] = routes.pop(route.id)
        route.id, route.destination_prefix_list = key, backend.managed_prefix_lists.get(prefix_list)
    return route


def _replace_route(backend: Any, *args: Any, **kwargs: Any) -> Any:
    """Reject an unknown ENI before changing the route. Unpatched moto clears the route's target first."""
    if interface := kwargs.get("interface_id"):
        backend.get_network_interface(interface)
    return _moto_replace_route(backend, *args, **kwargs)


def _instance_id(route: Any) -> str | None:
    """Return the ID of the route's target instance. AWS reports it even if the route was created with an
    ENI.
    """
    instance = route.instance or (route.interface and route.interface.instance)
    return instance.id if instance else None


def _network_interface_id(route: Any) -> str | None:
    if route.interface:
        return str(route.interface.id)
    return route.instance.nics[0].id if route.instance and route.instance.nics else None


def _state(route: Any) -> str:
    """Return "blackhole" if the route's ENI is deleted or detached or its instance is not running, otherwise
    "active".
    """
    if not route.interface and not route.instance:
        return "active"
    if route.interface and route.interface.id not in route.interface.ec2_backend.enis:
        return "blackhole"
    instance = route.instance or route.interface.instance
    return "active" if instance and instance._state.name == "running" else "blackhole"
