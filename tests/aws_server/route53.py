"""Patches that make moto apply Route 53 record changes as AWS does.

Unpatched moto accepts a DELETE that matches an earlier value of a record, and a CREATE of an existing record.
It applies part of a batch that it then rejects, and it reports every change as INSYNC immediately. With these
patches, a change is INSYNC from the second GetChange call on. The patches were written against moto 5.2.
"""

import itertools
from collections.abc import Mapping
from typing import Any

from moto.core.responses import ActionResult
from moto.route53.exceptions import Route53ClientError
from moto.route53.models import HostedZoneIdentifier, RecordSet, Route53Backend
from moto.route53.responses import Route53

_make_record: Any = RecordSet  # mypy considers the class abstract, but moto instantiates it too.
_moto_create_zone = Route53.create_hosted_zone
_moto_get_zone = Route53.get_hosted_zone
_moto_zone_id = HostedZoneIdentifier.generate
_numbers = itertools.count(1)
_polled_changes: set[str] = set()  # The IDs of the changes that GetChange has been called for.


def patches() -> tuple[tuple[type, str, object], ...]:
    """Return the class, the attribute name and the replacement for each moto patch."""
    return (
        (Route53Backend, "change_resource_record_sets", _change_records),
        (Route53, "change_resource_record_sets", _handle_change_request),
        (Route53, "get_change", _get_change),
        (Route53, "create_hosted_zone", _create_zone),
        (Route53, "get_hosted_zone", _get_zone),
        (HostedZoneIdentifier, "generate", _zone_id),
    )


def _zone_id(zone: Any, *args: Any, **kwargs: Any) -> str:
    """Generate a hosted zone ID that starts with Z, as the IDs in AWS do."""
    return f"Z{_moto_zone_id(zone, *args, **kwargs)[1:]}"


def _create_zone(response: Any) -> Any:
    """Create a hosted zone, and make it private if the request names a VPC, even if `PrivateZone` is not
    set.
    """
    if response._get_param("VPC"):
        response.params.setdefault("HostedZoneConfig", {})["PrivateZone"] = True
    return _moto_create_zone(response)


def _get_zone(response: Any) -> ActionResult:
    """Describe a hosted zone, converting moto's field names for the associated VPCs to those of AWS."""
    zone: Any = _moto_get_zone(response)
    if vpcs := zone.result["VPCs"]:
        zone.result["VPCs"] = [{"VPCId": vpc["vpc_id"], "VPCRegion": vpc.get("vpc_region")} for vpc in vpcs]
    return ActionResult(zone.result)


def _handle_change_request(response: Any) -> ActionResult:
    response.backend.change_resource_record_sets(
        response._get_param("HostedZoneId"), response._get_param("ChangeBatch.Changes")
    )
    return _change_info(f"/change/C{next(_numbers):013}", "PENDING")


def _get_change(response: Any) -> ActionResult:
    name = response._get_param("Id")
    status = "INSYNC" if name in _polled_changes else "PENDING"
    _polled_changes.add(name)
    return _change_info(name, status)


def _change_info(name: str, status: str) -> ActionResult:
    return ActionResult({"ChangeInfo": {"Id": name, "Status": status, "SubmittedAt": "2026-11-22T00:00:00Z"}})


def _change_records(backend: Any, zone_id: str, changes: list[dict[str, Any]]) -> None:
    """Apply a change batch atomically, as AWS does."""
    zone = backend.get_hosted_zone(zone_id)
    after = {_key(record): record for record in zone.rrsets}
    for change in changes:
        described = dict(change["ResourceRecordSet"])
        described["Name"] = described["Name"].rstrip(".") + "."
        if "ResourceRecords" in described:
            described["ResourceRecords"] = [record["Value"] for record in described["ResourceRecords"]]
        wanted = _make_record(described)
        _apply(change["Action"], wanted, after, zone.name)
    zone.rrsets = list(after.values())


def _apply(action: str, wanted: Any, records: dict[Any, Any], zone: str) -> None:
    key, description = _key(wanted), f"[name='{wanted.name}', type='{wanted.type}']"
    if not f".{wanted.name}".endswith(f".{zone}"):
        raise _invalid_batch_error(f"RRSet with DNS name {wanted.name} is not permitted in zone {zone}")
    present = records.get(key)
    match action:
        case "DELETE":
            if present is None:
                raise _invalid_batch_error(
                    f"Tried to delete resource record set {description} but it was not found"
                )
            if _content(present) != _content(wanted):
                text = "but the values provided do not match the current values"
                raise _invalid_batch_error(f"Tried to delete resource record set {description} {text}")
            del records[key]
        case "CREATE":
            if present is not None:
                raise _invalid_batch_error(
                    f"Tried to create resource record set {description} but it already exists"
                )
            _reject_cname_conflict(wanted, records, description)
            records[key] = wanted
        case "UPSERT":
            records[key] = wanted


def _reject_cname_conflict(wanted: Any, records: Mapping[Any, Any], description: str) -> None:
    types = {record.type for record in records.values() if record.name == wanted.name}
    if "CNAME" in types or (wanted.type == "CNAME" and types):
        raise _invalid_batch_error(
            f"RRSet of type {wanted.type} with DNS name {description} conflicts with a CNAME"
        )


def _invalid_batch_error(text: str) -> Route53ClientError:
    return Route53ClientError("InvalidChangeBatch", f"[{text}]")


def _key(record: Any) -> tuple[str, str, str | None]:
    return record.name, record.type, record.set_identifier


def _content(record: Any) -> tuple[Any, ...]:
    alias = record.alias_target and sorted(record.alias_target.items())
    return int(record.ttl or 0), sorted(record.records), alias
