"""Patches that give moto the snapshots that EBS refuses to delete. Written against moto 5.2.

Sources: the EC2 API reference on DescribeLockedSnapshots, DescribeImages and DeleteSnapshot.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from moto.core.models import DEFAULT_ACCOUNT_ID
from moto.core.responses import ActionResult
from moto.ec2.exceptions import EC2ClientError, InvalidSnapshotInUse
from moto.ec2.models import ec2_backends
from moto.ec2.responses.amis import AmisResponse
from moto.ec2.responses.elastic_block_store import ElasticBlockStore

IMAGE = "ami-0123456789abcdef0"
_moto_delete = ElasticBlockStore.delete_snapshot
_moto_describe_images = AmisResponse.describe_images


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute and its replacement."""
    yield ElasticBlockStore, "delete_snapshot", _delete_snapshot
    yield ElasticBlockStore, "describe_locked_snapshots", _describe_locked_snapshots
    yield AmisResponse, "describe_images", _describe_images


def preserve(region: str, snapshot: str, how: str | None) -> None:
    """Make a snapshot "locked", "in-use" or "archived", or with None deletable again."""
    found = ec2_backends[DEFAULT_ACCOUNT_ID][region].snapshots[snapshot]
    found.preserved = how
    found.storage_tier = "archive" if how == "archived" else "standard"


def _find(response: Any, how: str) -> list[str]:
    snapshots = response.ec2_backend.snapshots
    return [name for name, snapshot in snapshots.items() if getattr(snapshot, "preserved", None) == how]


def _delete_snapshot(response: Any) -> Any:
    snapshot = response._get_param("SnapshotId")
    response.error_on_dryrun()
    if snapshot in _find(response, "locked"):
        raise EC2ClientError("SnapshotLocked", f"The snapshot {snapshot} is locked.")
    if snapshot in _find(response, "in-use"):
        raise InvalidSnapshotInUse(snapshot, IMAGE)
    return _moto_delete(response)


def _describe_locked_snapshots(response: Any) -> ActionResult:
    locks = [{"SnapshotId": name, "LockState": "governance"} for name in _find(response, "locked")]
    return ActionResult({"Snapshots": locks})


def _describe_images(response: Any) -> Any:
    wanted = response._filters_from_querystring().get("block-device-mapping.snapshot-id")
    if wanted is None:
        return _moto_describe_images(response)
    mappings = [{"Ebs": {"SnapshotId": name}} for name in _find(response, "in-use") if name in wanted]
    image = {"ImageId": IMAGE, "CreationDate": datetime.now(UTC), "BlockDeviceMappings": mappings}
    return ActionResult({"Images": [image] if mappings else []})
