"""Parsing of a Route 53 record and its owner record, and the compare-and-swap that updates both.

The owner is stored in a separate TXT record, such as `_kagemusha-a.groupware.example.com` for an A record. A
claim is one change batch that updates the record, deletes the TXT record exactly as it was read, and creates
a new TXT record with the next serial number. Route 53 applies a batch atomically and rejects a deletion that
does not match exactly, so a batch that is based on a stale read fails whenever it arrives.

The parser ignores any fields that a later release adds after the serial number.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from recovery_kits.route53.parameters import RecordType, normalize_value

OWNER_TTL_S = 60  # The value does not matter, because no client resolves the owner record.
_OWNER = re.compile(r'"kagemusha cluster=(\S+) resource=(\S+) node=(\S+) serial=([0-9]{1,15})(?: [^"]*)?"')


@dataclass(frozen=True)
class Owner:
    """The cluster, resource and node that last claimed a DNS record, as stored in its owner TXT record."""

    cluster: str
    resource: str  # The tag of the resource.
    node: str
    serial: int = 0  # Incremented by every claim.

    def __str__(self) -> str:
        """Format the owner as the value of the TXT record. Other releases parse this format."""
        return (
            f'"kagemusha cluster={self.cluster} resource={self.resource} '
            f'node={self.node} serial={self.serial}"'
        )

    def same_resource(self, other: Owner) -> bool:
        """Return whether both owners name the same cluster and resource, regardless of the node."""
        return (self.cluster, self.resource) == (other.cluster, other.resource)


@dataclass(frozen=True)
class DnsRecord:
    """A Route 53 resource record set."""

    name: str  # Without a trailing dot.
    type: str
    ttl_s: int
    values: tuple[str, ...]  # Exactly as Route 53 lists them, because a DELETE must match them.
    plain: bool = True  # False for an alias record or a record with a routing policy.

    def change(self, action: str) -> dict[str, Any]:
        """Return the change batch entry that applies `action` ("CREATE" or "DELETE") to this record."""
        values = [{"Value": value} for value in self.values]
        described = {"Name": self.name, "Type": self.type, "TTL": self.ttl_s, "ResourceRecords": values}
        return {"Action": action, "ResourceRecordSet": described}


@dataclass(frozen=True)
class RecordSnapshot:
    """A snapshot of a DNS record and its owner TXT record, as read from Route 53."""

    record: DnsRecord | None
    owner_record: DnsRecord | None  # The TXT record that names the owner.
    other_types: frozenset[str]  # The types of any other records that have the same name.

    @property
    def owner(self) -> Owner | None:
        """Return the owner that the TXT record names, or None if that record is missing or malformed."""
        found = _OWNER.fullmatch(" ".join(self.owner_record.values)) if self.owner_record else None
        return Owner(found[1], found[2], found[3], int(found[4])) if found else None

    def claim_blocker(self, claimant: Owner, *, adopt: bool) -> tuple[str, str] | None:
        """Return the problem and remedy if `claimant` may not write the record, otherwise None."""
        if self.owner_record is not None:
            owner, text = self.owner, ", ".join(self.owner_record.values)
            if owner is None or not owner.same_resource(claimant):
                problem = (
                    "the DNS record belongs to another owner: the TXT record "
                    f"{self.owner_record.name} contains {text}"
                )
                return problem, "choose another name, or delete the TXT record if that owner no longer exists"
        if self.record is None:
            return None
        if not self.record.plain:
            return (
                "the existing DNS record is an alias or has a routing policy",
                "delete the existing DNS record, or choose another name",
            )
        if self.owner_record is None and not adopt:
            values = ", ".join(self.record.values)
            return (
                f"the DNS record already exists ({values}) and no cluster owns it",
                "set adopt = true to take over the existing DNS record, or delete the record",
            )
        return None

    def claim(
        self, wanted: DnsRecord, owner_name: str, claimant: Owner
    ) -> tuple[Owner, list[dict[str, Any]]]:
        """Return the new owner and the change batch that writes `wanted` on behalf of `claimant`.

        Route 53 accepts the batch only if the records that it replaces still match this snapshot.
        """
        next_owner = replace(claimant, serial=self.owner.serial + 1 if self.owner else 1)
        next_record = DnsRecord(owner_name, "TXT", OWNER_TTL_S, (str(next_owner),))
        changes = []
        for old, new in ((self.record, wanted), (self.owner_record, next_record)):
            if old != new:
                changes += [old.change("DELETE")] if old else []
                changes.append(new.change("CREATE"))
        return next_owner, changes

    def describe_mismatch(self, wanted: DnsRecord, claimant: Owner) -> str | None:
        """Describe how the record differs from `wanted` or is not owned by `claimant`, or return None.

        The description is a predicate, such as "does not exist", to which the caller prepends the record's
        name.
        """
        if self.record is None:
            return "does not exist"
        if found := self.claim_blocker(claimant, adopt=False):
            return f"is not under this resource's control: {found[0]}"
        if self.owner is None or self.owner.node != claimant.node:
            return f"is owned by {self.owner.node if self.owner else 'no node'}"
        if _normalized_values(self.record) != _normalized_values(wanted):
            return f"points at {', '.join(self.record.values)} instead of {', '.join(wanted.values)}"
        if self.record.ttl_s != wanted.ttl_s:
            return f"has a TTL of {self.record.ttl_s} s instead of {wanted.ttl_s} s"
        return None


def owner_name(name: str, record_type: RecordType) -> str:
    """Return the name of the TXT record that stores the owner of a DNS record.

    The name includes the record type, so that A and AAAA records with the same name have separate owners.
    """
    return f"_kagemusha-{record_type.lower()}.{name}"


def parse_records(response: Mapping[str, Any], name: str, record_type: RecordType) -> RecordSnapshot:
    """Extract the record `name` and its owner TXT record from a ListResourceRecordSets response."""
    listed = [_parse_record(entry) for entry in response["ResourceRecordSets"]]
    txt_name = owner_name(name, record_type)
    return RecordSnapshot(
        record=_find_record(listed, name, record_type),
        owner_record=_find_record(listed, txt_name, "TXT"),
        other_types=frozenset(
            record.type for record in listed if record.name == name and record.type != record_type
        ),
    )


def _find_record(listed: list[DnsRecord], name: str, record_type: str) -> DnsRecord | None:
    return next((record for record in listed if (record.name, record.type) == (name, record_type)), None)


def _parse_record(described: Mapping[str, Any]) -> DnsRecord:
    values = tuple(entry["Value"] for entry in described.get("ResourceRecords", ()))
    plain = "AliasTarget" not in described and "SetIdentifier" not in described
    name = described["Name"].rstrip(".").lower()
    return DnsRecord(name, described["Type"], described.get("TTL", 0), values, plain)


def _normalized_values(record: DnsRecord) -> list[str | None]:
    kind: Any = record.type
    return sorted((normalize_value(kind, value) for value in record.values), key=str)
