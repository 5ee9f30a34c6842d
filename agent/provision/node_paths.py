"""The places of a node's files, which `kage init`, `kage join` and the invitations share."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class NodePaths:
    """The paths with which the local agent runs, or is going to run."""

    config: Path
    socket: Path  # Its parent is the agent's runtime directory.
    state_dir: Path
