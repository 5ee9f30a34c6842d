"""Checks that `kage check` runs on a Route 53 record and its hosted zone. Each finding includes a remedy."""

from collections.abc import Mapping
from typing import Any

from recovery_kits.contract import Finding
from recovery_kits.route53.parameters import Route53Parameters
from recovery_kits.route53.records import Owner, RecordSnapshot


def zone_findings(zone: Mapping[str, Any], parameters: Route53Parameters) -> list[Finding]:
    """Check that the record's name is in the hosted zone, and that it is not a CNAME at the zone apex.

    `zone` is the HostedZone object of a GetHostedZone response.
    """
    name, apex = parameters.name, zone["Name"].rstrip(".").lower()
    if name != apex and not name.endswith(f".{apex}"):
        problem = f"{name} is not in the hosted zone {parameters.hosted_zone_id} ({apex})"
        return [Finding(problem, f"correct hosted_zone_id, or use a name that ends in .{apex}")]
    if name == apex and parameters.record_type == "CNAME":
        return [
            Finding(
                f"{name} is the zone apex and cannot be a CNAME", "use an A or AAAA record, or a subdomain"
            )
        ]
    return []


def record_findings(
    snapshot: RecordSnapshot, parameters: Route53Parameters, claimant: Owner
) -> list[Finding]:
    """Check that this resource may claim the record, and that its name has no CNAME conflict."""
    name, kind = parameters.name, parameters.record_type
    findings = []
    if blocker := snapshot.claim_blocker(claimant, adopt=parameters.adopt):
        problem, remedy = blocker
        findings.append(Finding(f"cannot write the {kind} record {name}: {problem}", remedy, access=True))
    conflicting = snapshot.other_types if kind == "CNAME" else snapshot.other_types & {"CNAME"}
    if conflicting:
        problem = (
            f"{name} already has other records ({', '.join(sorted(conflicting))}), which cannot coexist with "
            f"a record of type {kind}"
        )
        findings.append(
            Finding(problem, "delete the conflicting DNS records, or choose another name", access=True)
        )
    return findings
