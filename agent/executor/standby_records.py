"""Records of the resources that stand by on this node, so that the agent's next run can withdraw them.

A standby may leave a process running, such as a mirror's disk server. The next agent may start with a
configuration that lacks the resource, or this agent may stop before `Kit.withdraw` has finished. Each record
therefore holds a configuration from which the resource's kit can be built again.

The records are in the runtime directory, a tmpfs: writes do not wait for a disk, and a reboot removes the
records together with the processes.
"""

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.config.resolve.workers import config_for_node
from agent.core.ids import NodeId, Tag
from agent.executor.factory import KitCreationError, KitFactory
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from recovery_kits.contract import Kit
from recovery_kits.registry import kits

_log = logging.getLogger(__name__)


class _Record(msgspec.Struct, frozen=True):
    tag: Tag
    kind: str
    config: str


class StandbyRecords:
    """Stores one file for each resource that is out of service on this node and whose kit has `withdraw`."""

    def __init__(self, directory: Path, active_config: Callable[[], Config]) -> None:
        self._directory, self._active_config = directory, active_config

    def add(self, tag: Tag, kit: Kit[Any]) -> None:
        """Record a resource of the active configuration. A failure is only logged."""
        if type(kit).withdraw is Kit.withdraw:
            return
        path = self._path(tag, kit.kind)
        temporary = path.with_suffix(".new")
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            temporary.write_bytes(msgspec.json.encode(_Record(tag, kit.kind, self._active_config().text)))
            temporary.replace(path)
        except OSError as error:
            _log.warning("%s: cannot write the standby record for the agent's next run: %s", tag, error)

    def discard(self, tag: Tag, kit: Kit[Any]) -> None:
        """Delete a resource's record, if there is one. A failure is only logged."""
        _delete(self._path(tag, kit.kind))

    def removed_kits(self, me: NodeId, factory: KitFactory) -> Mapping[Tag, Kit[Any]]:
        """Build the kits of the recorded resources that `factory` no longer has. Delete unusable records."""
        configured = {self._path(tag, kit.kind) for tag, kit in factory.kits.items()}
        removed = {}
        for path in sorted(set(self._directory.glob("*.json")) - configured):
            try:
                document = read_document(StoreKind.STANDBY, path, _Record)
                if (record := document.content) is None:
                    raise ValueError(document.cause)
                config = parse(record.config, self._active_config().source, kits(), None)
                removed[record.tag] = factory.build(config_for_node(me, config))[record.tag]
            except (
                OSError,
                ValueError,
                KeyError,
                ConfigError,
                KitCreationError,
            ) as error:
                _log.warning(
                    "Cannot clean up the removed resource %s; its processes may run until a reboot: %s",
                    path.stem,
                    error,
                )
                _delete(path)
        return removed

    def _path(self, tag: Tag, kind: str) -> Path:
        return self._directory / f"{tag}@{kind}.json"


def _delete(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        _log.warning("Cannot delete the standby record %s: %s", path, error.strerror)
