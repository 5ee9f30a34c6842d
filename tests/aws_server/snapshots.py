"""Patches that make moto's snapshots and their copies behave like those of EBS. Written against moto 5.2.

A snapshot completes at once, unless a test has called `keep_pending` for its region. Sources: the EBS user
guide, "Copy an Amazon EBS snapshot", and botocore's model of CopySnapshot and DescribeSnapshots.
"""

from collections.abc import Iterator
from copy import copy
from typing import Any

from moto.core.models import DEFAULT_ACCOUNT_ID
from moto.ec2.exceptions import EC2ClientError, InvalidParameterValueError
from moto.ec2.models import ec2_backends
from moto.ec2.models.elastic_block_store import EBSBackend

MAX_CONCURRENT_COPIES = 20  # for each destination region
COPY_VOLUME = "vol-ffffffff"  # A copy has an arbitrary volume ID.
KEY_ERROR = "Given key ID is not accessible"  # EBS checks a KMS key only after it has accepted the request.
_moto_create, _moto_create_one = EBSBackend.create_snapshots, EBSBackend.create_snapshot
_moto_copy = EBSBackend.copy_snapshot


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute and its replacement."""
    yield EBSBackend, "create_snapshots", _create_snapshots
    yield EBSBackend, "create_snapshot", _create_snapshot
    yield EBSBackend, "copy_snapshot", _copy_snapshot


def keep_pending(*regions: str, copy_limit: int = MAX_CONCURRENT_COPIES) -> None:
    """Keep new snapshots and copies in these regions pending until `finish`, or until the next reset."""
    for region in regions:
        backend = ec2_backends[DEFAULT_ACCOUNT_ID][region]
        backend.new_snapshot_state, backend.copy_limit = "pending", copy_limit


def complete_at_once(region: str) -> None:
    """Undo `keep_pending` for a region."""
    ec2_backends[DEFAULT_ACCOUNT_ID][region].new_snapshot_state = "completed"


def finish(region: str, *, error: str = "", count: int | None = None) -> None:
    """Complete the pending snapshots of a region, or only the first `count`. With `error`, they fail."""
    for snapshot in _pending(ec2_backends[DEFAULT_ACCOUNT_ID][region])[:count]:
        snapshot.status, snapshot.state_message = "error" if error else "completed", error or None


def _pending(backend: Any) -> list[Any]:
    return [snapshot for snapshot in backend.snapshots.values() if snapshot.status == "pending"]


def _create_snapshot(backend: Any, *args: Any, **kwargs: Any) -> Any:
    snapshot = _moto_create_one(backend, *args, **kwargs)
    snapshot.status = getattr(backend, "new_snapshot_state", "completed")
    return snapshot


def _copy_snapshot(backend: Any, source_snapshot_id: str, source_region: str, **kwargs: Any) -> Any:
    (source,) = ec2_backends[backend.account_id][source_region].describe_snapshots([source_snapshot_id])
    if source.status != "completed":
        raise EC2ClientError("IncorrectState", "Source snapshot is not complete")
    running = [snapshot for snapshot in _pending(backend) if snapshot.volume.id == COPY_VOLUME]
    if len(running) >= getattr(backend, "copy_limit", MAX_CONCURRENT_COPIES):
        raise EC2ClientError("ResourceLimitExceeded", "Too many snapshot copies in progress.")
    snapshot = _moto_copy(backend, source_snapshot_id, source_region, **kwargs)
    snapshot.volume, snapshot.status = (
        copy(source.volume),
        getattr(backend, "new_snapshot_state", "completed"),
    )
    snapshot.volume.id = COPY_VOLUME
    return snapshot


def _create_snapshots(backend: Any, selection: dict[str, Any], description: str, tags: dict[str, str]) -> Any:
    excluded = selection.get("ExcludeDataVolumeIds", ())
    instance = backend.get_instance(selection["InstanceId"])
    if (boot := instance.block_device_mapping[instance.root_device_name].volume_id) in excluded:
        raise InvalidParameterValueError(boot)
    created = _moto_create(backend, selection, description, tags)
    for snapshot in created:
        if snapshot.volume.id in excluded:
            backend.delete_snapshot(snapshot.id)
    return [snapshot for snapshot in created if snapshot.volume.id not in excluded]
