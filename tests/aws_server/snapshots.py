"""Patch moto's CreateSnapshots to honour ExcludeDataVolumeIds. Written against moto 5.2."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from moto.ec2.exceptions import InvalidParameterValueError
from moto.ec2.models.elastic_block_store import EBSBackend

_moto_create = EBSBackend.create_snapshots


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute and its replacement."""
    yield EBSBackend, "create_snapshots", _create_snapshots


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
