"""Finds the resources whose servers SELinux does not confine, because the agent starts them itself.

A policy confines a server when systemd starts it. A child of the agent stays in the agent's own domain.
"""

from collections.abc import Iterable

from agent.config.model import Config
from agent.core.ids import NodeId, Tag
from agent.core.text.phrases import Text, message
from recovery_kits.linux import selinux

# A database kit leaves the start to systemd if its resource has a `unit`.
_STARTING_KITS = {"generic", "haproxy", "mariadb", "mysql", "nfs", "ocf", "postgresql"}


def describe_unconfined(config: Config, node: NodeId, tags: Iterable[Tag]) -> Text:
    """Return a sentence about those of `tags` that run unconfined on `node`, which is this host, or ""."""
    unconfined = [
        setup.tag
        for setup in (config.resources[tag] for tag in tags)
        if setup.kit in _STARTING_KITS
        and node in setup.parameters
        and not getattr(setup.parameters[node], "unit", None)
    ]
    return message("runs-unconfined", tags=unconfined) if unconfined and selinux.is_enforcing() else ""
