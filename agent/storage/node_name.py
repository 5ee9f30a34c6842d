"""The file that records which node a state directory belongs to, so that a clone can be recognised."""

import logging
from pathlib import Path

from agent.core.ids import NodeId
from agent.system.files.atomic_file import replace_file

NODE_NAME_FILE = "node-name"

_log = logging.getLogger(__name__)


def read_node_name(state_dir: Path) -> NodeId | None:
    """Return the node that last ran with `state_dir`, or None if none is recorded. Raise OSError."""
    try:
        return NodeId((state_dir / NODE_NAME_FILE).read_text(errors="replace").strip()) or None
    except FileNotFoundError:
        return None


def save_node_name(state_dir: Path, node: NodeId) -> None:
    """Record that `state_dir` belongs to `node`. A failure, such as a full disk, is only logged."""
    try:
        if read_node_name(state_dir) != node:
            replace_file(state_dir / NODE_NAME_FILE, f"{node}\n".encode())
    except OSError as error:
        _log.warning("Cannot record the name of this node in %s: %s", state_dir, error)
