"""Patches that make moto relate instances and their ENIs as AWS does.

- An instance and its primary ENI share their security groups and source/destination check. The ENI stores
  both, whereas unpatched moto has two copies.
- An ENI that was created with an instance or a NAT gateway is deleted with it, unless `DeleteOnTermination`
  is false.
- Any other ENI becomes available when its instance terminates.
- Instances can be found by their instance profile.

The patches apply to the whole process and were written against moto 5.2.
"""

from collections.abc import Iterator
from typing import Any

from moto.ec2 import utils
from moto.ec2.models.elastic_network_interfaces import NetworkInterface
from moto.ec2.models.instances import Instance
from moto.ec2.models.nat_gateways import NatGatewayBackend
from moto.ec2.responses.instances import InstanceResponse

from tests.aws_server.launch_templates import template_interfaces

_FILTERS = {"iam-instance-profile.arn": "iam_instance_profile.Arn"}
_moto_delete_nat = NatGatewayBackend.delete_nat_gateway
_moto_parameter = InstanceResponse._get_param
_moto_prepare = Instance.prep_nics
_moto_terminate = Instance.terminate


def patches() -> Iterator[tuple[object, str, object]]:
    """Yield the owner, the attribute name and the replacement for each moto patch."""
    yield Instance, "security_groups", property(_groups, _set_groups)
    yield Instance, "source_dest_check", property(_source_dest_check, _set_source_dest_check)
    yield Instance, "prep_nics", _prepare_nics
    yield Instance, "terminate", _terminate
    yield InstanceResponse, "_get_param", _parameter
    yield utils, "filter_dict_attribute_mapping", utils.filter_dict_attribute_mapping | _FILTERS
    yield NatGatewayBackend, "delete_nat_gateway", _delete_nat
    yield NetworkInterface, "group_set", property(lambda eni: eni._group_set)


def _parameter(response: Any, name: str, *args: Any, **kwargs: Any) -> Any:
    """Return a request parameter, but hide the numeric `NextToken` values of `paginate`, which moto does not
    know.
    """
    value = _moto_parameter(response, name, *args, **kwargs)
    return None if name == "NextToken" and str(value).isdigit() else value


def _prepare_nics(instance: Any, wanted: list[dict[str, Any]], *args: Any, **kwargs: Any) -> None:
    wanted = wanted or template_interfaces(instance)
    _moto_prepare(instance, wanted, *args, **kwargs)
    retained = {
        int(spec["DeviceIndex"])
        for spec in wanted
        if spec.get("NetworkInterfaceId") or spec.get("DeleteOnTermination") is False
    }
    for index in instance.nics.keys() - retained:
        instance.nics[index].delete_on_termination = True


def _terminate(instance: Any) -> Any:
    before, known = _moto_terminate(instance), dict(instance.nics)
    for eni in known.values():
        if not eni.delete_on_termination:
            instance.detach_eni(eni)
    instance.nics = known  # moto needs the ENIs to report the terminated instance's addresses.
    return before


def _delete_nat(backend: Any, name: str) -> Any:
    gateway: Any = _moto_delete_nat(backend, name)
    backend.delete_network_interface(gateway._eni.id)
    return gateway


def _primary_eni(instance: Any) -> Any:
    """Return the instance's primary ENI (device index 0), or None while the instance is being created."""
    return vars(instance).get("nics", {}).get(0)


def _groups(instance: Any) -> list[Any]:
    first = _primary_eni(instance)
    return list(first.group_set) if first else vars(instance).get("first_groups", [])


def _set_groups(instance: Any, groups: list[Any]) -> None:
    first = _primary_eni(instance)
    if first:
        first._group_set = groups
    else:
        instance.first_groups = groups


def _source_dest_check(instance: Any) -> bool:
    first = _primary_eni(instance)
    return bool(first.source_dest_check) if first else True


def _set_source_dest_check(instance: Any, value: object) -> None:
    first = _primary_eni(instance)
    if first:
        first.source_dest_check = str(value).lower() == "true"  # The request passes the value as a string.
