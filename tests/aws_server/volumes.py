"""Patches that give a volume from a snapshot the states and the checks of EBS. Written against moto 5.2.

Such a volume is `creating` or `detaching` until it has been described once. Other volumes keep moto's
behavior. Source: botocore's models of CreateVolume, AttachVolume, DetachVolume and DeleteVolume.
"""

import re
from collections.abc import Iterator
from typing import Any

from moto.core.responses import ActionResult
from moto.ec2.exceptions import EC2ClientError
from moto.ec2.models.elastic_block_store import EBSBackend, Volume
from moto.ec2.responses.elastic_block_store import ElasticBlockStore

FAILS = "test:volume-fails"  # A volume from a snapshot with this tag ends in the state `error`.
_DEVICE_NAME = re.compile(r"/dev/(sd[b-z]|xvd[a-z]|xvd[a-d][a-z])")
_moto_create, _moto_describe = ElasticBlockStore.create_volume, EBSBackend.describe_volumes
_moto_attach, _moto_detach, _moto_status = EBSBackend.attach_volume, EBSBackend.detach_volume, Volume.status


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute and its replacement."""
    yield ElasticBlockStore, "create_volume", _create_volume
    yield EBSBackend, "describe_volumes", _describe_volumes
    yield EBSBackend, "attach_volume", _attach_volume
    yield EBSBackend, "detach_volume", _detach_volume
    yield Volume, "status", property(_status)


def _status(volume: Any) -> str:
    return getattr(volume, "forced_state", None) or _moto_status.__get__(volume)


def _create_volume(response: Any) -> Any:
    backend, token = response.ec2_backend, response._get_param("ClientToken")
    if not (name := response._get_param("SnapshotId")):
        return _moto_create(response)
    for volume in backend.volumes.values():
        if token and getattr(volume, "token", None) == token:
            return ActionResult(volume)
    snapshot = backend.get_snapshot(name)
    if snapshot.status != "completed":
        raise EC2ClientError("IncorrectState", f"Snapshot is in invalid state - {snapshot.status}")
    result = _moto_create(response)
    *_, volume = backend.volumes.values()
    volume.token, volume.forced_state = token, "creating"
    volume.next_states = ["creating", "error" if FAILS in backend.tags[name] else None]
    return result


def _describe_volumes(backend: Any, *args: Any, **kwargs: Any) -> Any:
    found = _moto_describe(backend, *args, **kwargs)
    for volume in found:
        if getattr(volume, "next_states", None):
            volume.forced_state = volume.next_states.pop(0)
    return found


def _attach_volume(
    backend: Any, volume_id: str, instance_id: str, device_path: str, *args: Any, **kwargs: Any
) -> Any:
    volume, instance = backend.get_volume(volume_id), backend.get_instance(instance_id)
    if hasattr(volume, "token"):
        if volume.status != "available":
            code = "VolumeInUse" if volume.status == "in-use" else "IncorrectState"
            raise EC2ClientError(code, f"{volume_id} is not 'available'.")
        if volume.availability_zone != instance._placement.zone:
            raise EC2ClientError("InvalidVolume.ZoneMismatch", f"{volume_id} is in another availability zone")
        if not _DEVICE_NAME.fullmatch(device_path) or device_path in instance.block_device_mapping:
            raise EC2ClientError("InvalidParameterValue", f"{device_path} is invalid or already in use")
    return _moto_attach(backend, volume_id, instance_id, device_path, *args, **kwargs)


def _detach_volume(backend: Any, volume_id: str, *args: Any, **kwargs: Any) -> Any:
    attachment = _moto_detach(backend, volume_id, *args, **kwargs)
    if hasattr(volume := attachment.volume, "token"):
        volume.forced_state, volume.next_states = "in-use", ["in-use", None]
    return attachment
