"""Collects the IAM permissions needed by the configured kits, arbiter, fencing and notifications."""

from collections.abc import Callable, Iterator

from agent.arbiters.factory import arbiter_permissions
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.fencing.factory import level_permissions
from agent.notify.permissions import notice_permissions
from recovery_kits.contract import Permission
from recovery_kits.registry import kits

PermissionSource = Callable[[Config, NodeId | None], Iterator[Permission]]


def required_permissions(config: Config, node: NodeId | None) -> list[Permission]:
    """Return the IAM permissions that `node` needs, or those of all nodes combined if `node` is None."""
    return [permission for source in PERMISSION_SOURCES for permission in source(config, node)]


def _kit_permissions(config: Config, node: NodeId | None) -> Iterator[Permission]:
    kit_classes = kits()
    for setup in config.resources.values():
        for node_name, parameters in setup.parameters.items():
            if node in (None, node_name):
                yield from kit_classes[setup.kit].permissions(parameters)


def _permissions_for_arbiters(config: Config, _node: NodeId | None) -> Iterator[Permission]:
    hierarchies = [hierarchy.name for hierarchy in config.cluster.hierarchies]
    for arbiter in config.arbiters:
        yield from arbiter_permissions(arbiter, config.cluster.name, hierarchies)


def _fencing_permissions(config: Config, node: NodeId | None) -> Iterator[Permission]:
    for level in config.fencing_levels:
        yield from level_permissions(level, node)


PERMISSION_SOURCES: tuple[PermissionSource, ...] = (
    _kit_permissions,
    _permissions_for_arbiters,
    _fencing_permissions,
    notice_permissions,
)
