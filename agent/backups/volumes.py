"""Finds the EBS volumes of mirrors and wraps the EC2 calls that snapshot them.

Invariants:
- `create` returns exactly one snapshot for each requested volume, and keeps none of any other volume.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports.backup_view import KeepReason
from agent.api.reports.mirrors import MirrorReport
from agent.aws import AwsError, AwsFault, AwsSession
from agent.backups.retention import CLUSTER, Snapshot
from agent.config.model import Config
from agent.core.ids import Tag
from recovery_kits.contract import ALWAYS
from recovery_kits.linux.disks import ebs_link, ebs_volume_id

CONNECT_TIMEOUT_MS, READ_TIMEOUT_MS = 5_000, 30_000
RETRY_DELAYS_S = (0.5, 1.0, 2.0, 4.0, 8.0)  # A new snapshot is not visible at once (eventual consistency).
MAX_FILTER_VALUES = 150  # EC2 accepts 200 values in all filters of a request together.
# In any other state, a kernel name may have passed to another volume, such as the root volume.
_OWN_DISK_STATES = frozenset({"ok", "slow", "partial", "blank"})


class SnapshotError(Exception):
    """A backup could not be created. The message gives the cause, and `hint` gives the next step."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


def open_session(region: str | None) -> closing[AwsSession]:
    """Return a session for `region`, or for this instance's region, that closes after a `with` block."""
    return closing(AwsSession(region, connect_timeout_ms=CONNECT_TIMEOUT_MS, read_timeout_ms=READ_TIMEOUT_MS))


def configured_volumes(config: Config, tag: str) -> dict[str, str]:
    """Map each node to the EBS volume that the configuration names as its disk for a resource."""
    setup = config.resources.get(Tag(tag))
    return {
        node: volume
        for node, parameters in (setup.parameters.items() if setup else ())
        if (volume := ebs_volume_id(str(getattr(parameters, "disk", ""))))
    }


def resolve_volumes(config: Config, client: AgentClient) -> Config:
    """Return `config` for use with backups: a disk without a volume's ID is replaced by its volume's link.

    Only its own host knows what a name such as /dev/sdf means, so the volume of a node that does not report
    one stays unknown. The agent is not asked if the configuration identifies every volume.
    """
    unresolved = {
        tag
        for tag, setup in config.resources.items()
        if setup.kit == "mirror" and configured_volumes(config, tag).keys() != setup.parameters.keys()
    }
    try:
        mirrors = [mirror for mirror in client.mirrors() if mirror.tag in unresolved] if unresolved else []
    except ApiError:
        return config
    resources = dict(config.resources)
    for mirror in mirrors:
        setup = resources[Tag(mirror.tag)]
        parameters = dict(setup.parameters)
        for node, own in setup.parameters.items():
            if volume := _reported_volume(mirror, node, own.disk):
                parameters[node] = replace(own, disk=Path(ebs_link(volume)))
        resources[setup.tag] = replace(setup, parameters=parameters)
    return replace(config, resources=resources)


def _reported_volume(mirror: MirrorReport, node: str, path: Path) -> str:
    """Return the volume that a node uses under the name `path`, or "" if that name has to stay as it is."""
    replica = mirror.nodes.get(node)
    if replica is None or replica.details is None or ebs_volume_id(str(path)):
        return ""
    disk = replica.details.disk
    return disk.volume if disk.path == str(path) and disk.state in _OWN_DISK_STATES else ""


class Ec2Snapshots:
    """A client for the EC2 snapshot operations. Every method can raise AwsError.

    With `dry_run`, EC2 rejects each change, with the code DryRunOperation if it would have been permitted.
    """

    def __init__(self, aws: AwsSession, *, dry_run: bool = False) -> None:
        self._aws = aws
        self._options: dict[str, Any] = {"DryRun": True} if dry_run else {}

    async def create(
        self, volumes: Collection[str], description: str, tags: Mapping[str, str]
    ) -> dict[str, str]:
        """Snapshot volumes of one instance at the same instant, and map each volume to its snapshot.

        A single volume needs only the permission ec2:CreateSnapshot. Raises SnapshotError.
        """
        request: dict[str, Any] = {
            "Description": description[:255],
            "TagSpecifications": [{"ResourceType": "snapshot", "Tags": _tag_list(tags)}],
            **self._options,
        }
        if len(volumes) == 1:
            (volume,) = volumes
            response = await self._aws.ec2("create_snapshot", authority=ALWAYS, VolumeId=volume, **request)
            return {volume: response["SnapshotId"]}
        selection = await self._instance_specification(volumes)
        response = await self._aws.ec2(
            "create_snapshots", authority=ALWAYS, InstanceSpecification=selection, **request
        )
        created = {snapshot["VolumeId"]: snapshot["SnapshotId"] for snapshot in response["Snapshots"]}
        if created.keys() != set(volumes):
            await self.discard(created.values())
            raise SnapshotError(
                f"a volume of {selection['InstanceId']} was attached or detached during the snapshot, so "
                f"the new snapshots were deleted ({', '.join(created.values())})",
                "run the command again",
            )
        return created

    async def tag(self, snapshots: Iterable[str], tags: Mapping[str, str]) -> None:
        """Add tags to snapshots that were just created."""
        request = {"Resources": list(snapshots), "Tags": _tag_list(tags), **self._options}
        await self._call_with_retries("create_tags", **request)

    async def copy(self, region: str, snapshot: str, tags: Mapping[str, str]) -> None:
        """Start to copy a completed snapshot from `region`. An encrypted one gets the default EBS key."""
        await self._aws.ec2(
            "copy_snapshot",
            authority=ALWAYS,
            SourceRegion=region,
            SourceSnapshotId=snapshot,
            Description=f"{tags[CLUSTER]}: copy of {snapshot} in {region}",
            TagSpecifications=[{"ResourceType": "snapshot", "Tags": _tag_list(tags)}],
            **self._options,
        )

    async def discard(self, snapshots: Iterable[str]) -> None:
        """Delete snapshots that were just created."""
        for snapshot in snapshots:
            await self._call_with_retries("delete_snapshot", SnapshotId=snapshot, **self._options)

    async def list_for_cluster(self, cluster: str) -> list[Snapshot]:
        """List the account's snapshots that are tagged with this cluster name."""
        filters = [{"Name": f"tag:{CLUSTER}", "Values": [cluster]}]
        response = await self._aws.ec2("describe_snapshots", OwnerIds=["self"], Filters=filters)
        return [Snapshot.from_ec2(described) for described in response["Snapshots"]]

    async def read(self, snapshots: Collection[str]) -> list[Snapshot]:
        """Return the present state of these snapshots."""
        response = await self._call_with_retries("describe_snapshots", SnapshotIds=sorted(snapshots))
        return [Snapshot.from_ec2(described) for described in response["Snapshots"]]

    async def find_preserved(self, snapshots: Sequence[str]) -> dict[str, KeepReason]:
        """Return those snapshots that a lock or an AMI protects, as far as EC2 reveals them.

        The nodes' role may be denied both calls. EC2 still refuses to delete such a snapshot.
        """
        found = dict[str, KeepReason]()
        with suppress(AwsError):
            for start in range(0, len(snapshots), MAX_FILTER_VALUES):
                batch = list(snapshots[start : start + MAX_FILTER_VALUES])
                filters = [{"Name": "block-device-mapping.snapshot-id", "Values": batch}]
                response = await self._aws.ec2("describe_images", Owners=["self"], Filters=filters)
                for image in response["Images"]:
                    for mapping in image.get("BlockDeviceMappings", ()):
                        found[mapping.get("Ebs", {}).get("SnapshotId", "")] = "in-use"
        with suppress(AwsError):
            filters = [{"Name": "lock-state", "Values": ["governance", "compliance", "compliance-cooloff"]}]
            for lock in (await self._aws.ec2("describe_locked_snapshots", Filters=filters))["Snapshots"]:
                found[lock["SnapshotId"]] = "locked"
        return {snapshot: found[snapshot] for snapshot in snapshots if snapshot in found}

    async def delete(self, snapshot: str) -> None:
        """Delete an old snapshot, unless a concurrent command has already done so."""
        try:
            await self._aws.ec2("delete_snapshot", authority=ALWAYS, SnapshotId=snapshot, **self._options)
        except AwsError as error:
            if error.kind is not AwsFault.NOT_FOUND:
                raise

    async def _instance_specification(self, volumes: Collection[str]) -> dict[str, Any]:
        """Build the InstanceSpecification that excludes every other volume of the volumes' instance."""
        described = (await self._aws.ec2("describe_volumes", VolumeIds=sorted(volumes)))["Volumes"]
        attached = [{item["InstanceId"] for item in volume.get("Attachments", ())} for volume in described]
        instances = set[str]().union(*attached).intersection(*attached)
        if len(instances) != 1:
            raise SnapshotError(
                f"cannot snapshot {', '.join(sorted(volumes))} together: they are not attached to the same "
                "instance",
                "in the configuration file, set each mirror's disk to a volume "
                "that is attached to that node's instance",
            )
        response = await self._aws.ec2("describe_instances", InstanceIds=list(instances))
        instance = response["Reservations"][0]["Instances"][0]
        others = {
            mapping["DeviceName"]: mapping["Ebs"]["VolumeId"]
            for mapping in instance["BlockDeviceMappings"]
            if mapping["Ebs"]["VolumeId"] not in volumes
        }
        # EC2 rejects the root volume in ExcludeDataVolumeIds.
        boot = others.pop(instance["RootDeviceName"], None)
        selection = {"InstanceId": instance["InstanceId"], "ExcludeBootVolume": boot is not None}
        return selection | ({"ExcludeDataVolumeIds": sorted(others.values())} if others else {})

    async def _call_with_retries(self, operation: str, **parameters: Any) -> dict[str, Any]:
        """Call an EC2 operation on a newly created snapshot, with retries.

        EC2 is eventually consistent, so it may not yet know the snapshot or the tag that the IAM policy
        requires.
        """
        for delay_s in RETRY_DELAYS_S:
            try:
                return await self._aws.ec2(operation, authority=ALWAYS, **parameters)
            except AwsError as error:
                if error.kind is AwsFault.REFUSED:
                    raise
                await asyncio.sleep(delay_s)
        return await self._aws.ec2(operation, authority=ALWAYS, **parameters)


def _tag_list(tags: Mapping[str, str]) -> list[dict[str, str]]:
    return [{"Key": key, "Value": value} for key, value in tags.items()]
