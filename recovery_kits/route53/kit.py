"""Recovery kit that points a Route 53 DNS record at the active node.

Invariants:
- The record and the TXT record that names its owner change together in one compare-and-swap (see records.py).
  A node that read them before another node's claim cannot undo that claim, however late its request arrives,
  so no reassertion is needed.
- Every restore makes a new claim, even if the record already points at this node. This invalidates any
  request that is based on the previous state and is still in flight.
- A record that belongs to another resource is not changed. A record without an owner is changed only if
  `adopt` is set.
- `recover` does not take back a record that another node has claimed.
- If a change gets no response, its outcome is determined by reading the record back.
- `remove` makes no AWS call, because the next owner claims the record and AWS may be unreachable.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from agent.aws import AwsError, AwsFault
from agent.core.model import Thing
from recovery_kits.aws import errors
from recovery_kits.aws.account_kit import AccountError, AccountKit
from recovery_kits.aws.errors import lacks_access
from recovery_kits.aws.retry import MAX_ATTEMPTS, back_off, with_retries
from recovery_kits.contract import Check, Finding, Permission, Tools
from recovery_kits.route53.parameters import NoRecordValueError, Route53Parameters, local_value
from recovery_kits.route53.records import DnsRecord, Owner, RecordSnapshot, owner_name, parse_records
from recovery_kits.route53.validation import record_findings, zone_findings

# Error codes of a failed compare-and-swap. Route 53 also uses them for other invalid requests.
CONFLICT_CODES = frozenset({"InvalidChangeBatch", "InvalidInput"})
READ_BACK_DELAYS_S = (
    0.0,
    0.3,
    0.6,
)  # The delay before each read-back attempt, because a change may appear late.
POLL_INTERVAL_S = (
    2.0  # The time between GetChange calls. Route 53 allows ten requests per second per account.
)


class Route53Kit(AccountKit[Route53Parameters]):
    """Recovery kit that manages one Route 53 record and the TXT record that names its owner."""

    kind = "route53"
    brings, looks_at = (), ()
    aws_services = ("route53",)
    summary = "a DNS record in Route 53 that points at the active node"
    Parameters: ClassVar[type[Any]] = Route53Parameters
    default_check_interval_ms = 30_000

    @classmethod
    def touches(cls, parameters: Route53Parameters) -> tuple[Thing, ...]:
        """Return the DNS record that this resource manages, identified by its type, name and hosted zone."""
        record = f"{parameters.record_type} record {parameters.name}"
        return (Thing(f"{record} in {parameters.hosted_zone_id}"),)

    def __init__(self, parameters: Route53Parameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._local_owner = Owner(tools.site.cluster, tools.tag, tools.node)
        self._owner_name = owner_name(parameters.name, parameters.record_type)
        self._in_sync: bool | None = None  # Whether the last change was INSYNC when polled; None if unknown.

    @classmethod
    def permissions(cls, parameters: Route53Parameters) -> Sequence[Permission]:
        """Return the IAM permissions to change the record and its owner record, and to read the zone.

        If `role_arn` is set, that role needs these permissions, and the node's role only needs to assume it.
        """
        if parameters.role_arn:
            return (
                Permission(why="AssumeRole", actions=("sts:AssumeRole",), resources=(parameters.role_arn,)),
            )
        names = (parameters.name, owner_name(parameters.name, parameters.record_type))
        key = "route53:ChangeResourceRecordSets"
        zone = f"arn:{{partition}}:route53:::hostedzone/{parameters.hosted_zone_id}"
        return (
            Permission(
                why="MoveRecord",
                actions=("route53:ChangeResourceRecordSets",),
                resources=(zone,),
                conditions={
                    "ForAllValues:StringEquals": {
                        f"{key}NormalizedRecordNames": names,
                        f"{key}RecordTypes": (parameters.record_type, "TXT"),
                        f"{key}Actions": ("CREATE", "DELETE"),
                    }
                },
            ),
            Permission(
                why="SeeZone",
                actions=("route53:GetHostedZone", "route53:ListResourceRecordSets"),
                resources=(zone,),
            ),
            Permission(
                why="SeeChange",
                actions=("route53:GetChange",),
                resources=("arn:{partition}:route53:::change/*",),
            ),
        )

    async def restore(self) -> None:
        """Claim the record for this node, wait for the change to propagate, and read the record back.

        An accepted change counts as success even if it has not propagated within `sync_timeout`. Raises
        KitError if the record belongs to another resource. Raises Unanswered if the outcome is unknown, if
        the read-back shows a different record, or if this node has lost its authority over the hierarchy.
        """
        await self._update_record("restore", from_other_nodes=True)

    async def remove(self) -> None:
        """Do nothing, because the next owner claims the record."""

    async def recover(self) -> None:
        """Undo an external change to the record. Raises KitError if another node has claimed the record."""
        await self._update_record("recover", from_other_nodes=False)

    async def _write_again(self) -> None:
        await self.recover()

    async def quick_check(self) -> Check:
        """Check that this node owns the DNS record, and that the record's value and TTL are correct.

        The result is UNKNOWN if Route 53 does not respond or denies the request.
        """
        try:
            wanted = await self._desired_record()
            snapshot = await self._fetch_records()
        except NoRecordValueError as error:
            return Check.failed(str(error))
        except AwsError as error:
            return errors.to_check(error)
        if not (mismatch := snapshot.describe_mismatch(wanted, self._local_owner)):
            return Check.ok()
        owner = snapshot.owner
        is_taken_over = owner and owner.same_resource(self._local_owner) and owner.node != self.tools.node
        return (Check.failed if is_taken_over else Check.drifted)(f"{self.parameters.name} {mismatch}")

    def details(self) -> Mapping[str, Any]:
        """Report whether this node's last change had reached all Route 53 servers when it was last polled."""
        return {"in_sync": self._in_sync}

    async def validate(self) -> list[Finding]:
        """Check that this node has a value for the record and may write it in the hosted zone."""
        findings = []
        try:
            await self._desired_record()
        except NoRecordValueError as error:
            findings.append(Finding(str(error), f"set `value` for {self.tools.node}"))
        try:
            zone = await self._call("get_hosted_zone", Id=self.parameters.hosted_zone_id)
            findings += zone_findings(zone["HostedZone"], self.parameters)
            findings += record_findings(await self._fetch_records(), self.parameters, self._local_owner)
        except AwsError as error:
            fallback = (
                "AWS did not respond; run the check again later"
                if error.unanswered
                else "correct `hosted_zone_id` or `name`"
            )
            remedy = error.step or fallback
            if error.kind is AwsFault.NOT_FOUND:
                remedy = "correct hosted_zone_id; `aws route53 list-hosted-zones` lists the existing zones"
            findings.append(
                Finding(str(error), remedy, certain=not error.unanswered, access=lacks_access(error))
            )
        return findings

    async def _update_record(self, action: str, *, from_other_nodes: bool) -> None:
        """Claim the record, wait for propagation and verify the result, on behalf of `restore` or `recover`.

        If `from_other_nodes` is false, fail instead of taking the record from another node.
        """
        name = self.parameters.name
        try:
            wanted = await self._desired_record()
            change = await self._claim(action, wanted, from_other_nodes=from_other_nodes)
            await self._wait_for_sync(change)
            mismatch = await self._read_back(wanted)
        except NoRecordValueError as error:
            raise self.error(action, f"{error}: set `value` for {self.tools.node}") from error
        except AwsError as error:
            if error.code in CONFLICT_CODES:  # For example, another tool has created a CNAME of this name.
                raise AccountError(self.tools.tag, action, str(error)) from error
            raise errors.to_kit_error(self, action, error) from error
        if mismatch:
            reason = (
                "Route 53 accepted the change, but still reports a different record: "
                f"{name} {mismatch}; the record may have "
                "been changed again"
            )
            raise self.unanswered(action, reason)

    async def _read_back(self, wanted: DnsRecord) -> str | None:
        """Poll the record briefly. Return None if it matches `wanted`, otherwise describe the mismatch.

        Raises AwsError if the record cannot be read.
        """
        mismatch: str | None = None
        for wait_s in READ_BACK_DELAYS_S:
            await asyncio.sleep(wait_s)
            mismatch = (await with_retries(self._fetch_records)).describe_mismatch(wanted, self._local_owner)
            if mismatch is None:
                break
        return mismatch

    async def _claim(self, action: str, wanted: DnsRecord, *, from_other_nodes: bool) -> str | None:
        """Write the record and its owner by compare-and-swap, retrying conflicts and transient errors.

        Return the Route 53 change ID, or None if the change was applied but its response was lost. Raises
        KitError if this node may not claim the record, and AwsError if the change fails.
        """
        snapshot = await with_retries(self._fetch_records)
        for attempt in range(MAX_ATTEMPTS):
            self._require_claimable(action, snapshot, from_other_nodes=from_other_nodes)
            owner, changes = snapshot.claim(wanted, self._owner_name, self._local_owner)
            try:
                response = await self._call(
                    "change_resource_record_sets",
                    authority=self.tools.authority,
                    HostedZoneId=self.parameters.hosted_zone_id,
                    ChangeBatch={"Changes": changes},
                )
                return str(response["ChangeInfo"]["Id"])
            except AwsError as error:
                if not error.passing and error.code not in CONFLICT_CODES:
                    raise
                await back_off(attempt)
                snapshot = await with_retries(self._fetch_records)
                if attempt == MAX_ATTEMPTS - 1:
                    if snapshot.owner == owner:
                        return None
                    raise
        raise AssertionError("unreachable: the last attempt returns or raises")

    def _require_claimable(self, action: str, snapshot: RecordSnapshot, *, from_other_nodes: bool) -> None:
        """Raise KitError if this node may not claim the record in its current state."""
        name = self.parameters.name
        if blocker := snapshot.claim_blocker(self._local_owner, adopt=self.parameters.adopt):
            problem, remedy = blocker
            raise AccountError(self.tools.tag, action, f"cannot change {name}: {problem}; {remedy}")
        owner = snapshot.owner
        if owner and owner.node != self.tools.node and not from_other_nodes:
            reason = (
                f"{owner.node} has taken over the DNS record {name}; check whether the hierarchy is also in "
                f"service on {owner.node}"
            )
            raise self.error(action, reason)

    async def _wait_for_sync(self, change: str | None) -> None:
        """Poll until the change has reached all Route 53 servers, for at most `sync_timeout`.

        A timeout or an error is only logged, because Route 53 has already accepted the change.
        """
        self._in_sync = None
        if change is None or not self.parameters.in_sync_within_ms:
            return
        self._in_sync = False
        try:
            async with asyncio.timeout(self.parameters.in_sync_within_ms / 1_000):
                while not (in_sync := await self._is_in_sync(change)):  # noqa: ASYNC110 (AWS must be polled)
                    await asyncio.sleep(POLL_INTERVAL_S)
            self._in_sync = in_sync
        except TimeoutError:
            self.tools.log(f"Route 53 accepted {change}, but has not yet propagated it to all servers")
        except AwsError as error:
            self.tools.log(f"Route 53 accepted {change}, but its propagation status is unknown: {error}")

    async def _is_in_sync(self, change: str) -> bool:
        """Return whether the Route 53 change has the status INSYNC.

        A transient AwsError gives False, and any other AwsError is raised.
        """
        try:
            response = await self._call("get_change", Id=change)
        except AwsError as error:
            if not error.passing:
                raise
            return False
        return bool(response["ChangeInfo"]["Status"] == "INSYNC")

    async def _desired_record(self) -> DnsRecord:
        """Return the DNS record that points at this node.

        Raises NoRecordValueError if the node has no suitable address.
        """
        value = await local_value(self.parameters, self.tools)
        return DnsRecord(self.parameters.name, self.parameters.record_type, self.parameters.ttl_s, (value,))

    async def _fetch_records(self) -> RecordSnapshot:
        """Fetch the record and its owner TXT record from Route 53. Raises AwsError if a call fails.

        One call usually returns both, because the TXT record sorts shortly after the record.
        """
        zone, name = self.parameters.hosted_zone_id, self.parameters.name
        response = await self._call("list_resource_record_sets", HostedZoneId=zone, StartRecordName=name)
        if (
            response["IsTruncated"]
            and not parse_records(response, name, self.parameters.record_type).owner_record
        ):
            # Hundreds of other records may sort between the two, so request the TXT record directly.
            owner_page = await self._call(
                "list_resource_record_sets",
                HostedZoneId=zone,
                StartRecordName=self._owner_name,
                StartRecordType="TXT",
                MaxItems="1",
            )
            response["ResourceRecordSets"] += owner_page["ResourceRecordSets"]
        return parse_records(response, name, self.parameters.record_type)

    async def _call(self, operation: str, **parameters: Any) -> dict[str, Any]:
        return await self.tools.aws.call("route53", operation, role=self.parameters.role_arn, **parameters)
