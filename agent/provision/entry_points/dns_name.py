"""Finds and verifies the argument of `--dns-name`."""

import secrets
from collections.abc import Mapping
from typing import Any

from agent.guided.steps import StepError
from agent.provision.entry_points.model import Call, EntryPoint, Nodes
from recovery_kits.contract import Permission
from recovery_kits.route53.kit import Route53Kit
from recovery_kits.route53.parameters import RecordType, Route53Parameters
from recovery_kits.route53.records import OWNER_TTL_S, DnsRecord, owner_name, parse_records

_FIND_ZONE = Permission(why="FindZone", actions=("route53:ListHostedZonesByName",))
_ADDRESS_TYPES = frozenset({"A", "AAAA", "CNAME"})


def find_dns_name(call: Call, nodes: Nodes, argument: str) -> EntryPoint:
    """Return the entry point for a record in Route 53, given as NAME or NAME:ZONE_ID."""
    name, _, zone_id = argument.partition(":")
    zone = _find_zone(call, name, zone_id)
    zone_id = _id_of(zone)
    kind: RecordType = "AAAA" if ":" in nodes.serving[0] else "A"
    listed = call("route53", "ListResourceRecordSets", HostedZoneId=zone_id, StartRecordName=name)
    snapshot = parse_records(listed, name, kind)
    if (record := snapshot.record) is None:
        other = _find_covering_record(call, zone, name)
    elif record.plain:
        other = ", ".join(value for value in record.values if value not in nodes.serving)
    else:
        other = "an alias or a routing policy"
    if types := sorted(snapshot.other_types & _ADDRESS_TYPES):
        other = f"a record of type {types[0]}"
    if other:
        raise StepError(
            f"{name} resolves through {other}, and may serve clients there",
            f"choose another name, or first give it a single {kind} record for {nodes.describe_serving()}",
        )
    parameters = Route53Parameters(hosted_zone_id=zone_id, name=name, record_type=kind)
    notes = list[str]()
    if kind == "A" and not zone.get("Config", {}).get("PrivateZone"):
        notes.append(f"{name} is public, but gets a private address, which the internet cannot reach.")
    if record and record.ttl_s > parameters.ttl_s:
        notes.append(f"clients may cache the present record of {name} for {record.ttl_s} s, and miss a move.")
    absent = DnsRecord(owner_name(name, kind), "TXT", OWNER_TTL_S, (f'"probe {secrets.token_hex(8)}"',))
    deletion = {"HostedZoneId": zone_id, "ChangeBatch": {"Changes": [absent.change("DELETE")]}}
    return EntryPoint(
        summary=f"DNS name {name}",
        identity={"kit": Route53Kit.kind, "hosted_zone_id": zone_id, "name": name},
        settings={"record_type": kind, "adopt": True if record else None},
        permissions=(*Route53Kit.permissions(parameters), _FIND_ZONE),
        notes=notes,
        probe=("route53", "ChangeResourceRecordSets", deletion),
    )


def _find_zone(call: Call, name: str, zone_id: str) -> Mapping[str, Any]:
    """Return the most specific hosted zone that can contain `name`, and has the `zone_id` if that is set."""
    for domain in _domains(name):
        listed: list[Mapping[str, Any]] = call("route53", "ListHostedZonesByName", DNSName=domain)[
            "HostedZones"
        ]
        zones = [zone for zone in listed if zone["Name"] == domain and zone_id in {"", _id_of(zone)}]
        if len(zones) > 1:
            raise StepError(
                f"several hosted zones are named {domain[:-1]}: {', '.join(map(_id_of, zones))}",
                f"select one with --dns-name {name}:ZONE_ID",
            )
        if zones:
            return zones[0]
    raise StepError(
        f"this account has no hosted zone {zone_id and f'{zone_id} '}for {name}",
        "`aws route53 list-hosted-zones` lists the zones",
    )


def _find_covering_record(call: Call, zone: Mapping[str, Any], name: str) -> str:
    """Describe a wildcard or a delegation that answers for a name without a record, or return ""."""
    for domain in _domains(name):
        # A domain's wildcard sorts before its host names, so both are on the first page.
        listed = call("route53", "ListResourceRecordSets", HostedZoneId=_id_of(zone), StartRecordName=domain)
        for record in listed["ResourceRecordSets"]:
            owner = record["Name"].replace("\\052", "*")
            if owner == f"*.{domain}" != f"*.{name}." and record["Type"] in _ADDRESS_TYPES:
                return f"the wildcard {owner[:-1]}"
            if owner == domain != zone["Name"] and record["Type"] == "NS":
                return f"the name servers of {owner[:-1]}"
        if domain == zone["Name"]:
            break
    return ""


def _domains(name: str) -> list[str]:
    """Return a name and its parent domains, each with a trailing dot."""
    labels = name.split(".")
    return [".".join(labels[start:]) + "." for start in range(len(labels))]


def _id_of(zone: Mapping[str, Any]) -> str:
    return str(zone["Id"]).rpartition("/")[2]
