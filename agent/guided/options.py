"""The options that every guided command has. Each command adds its own in a subclass."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class PlanOptions:
    """The options with which a command shows and confirms its plan."""

    dry_run: bool  # Show the plan, and change nothing.
    yes: bool  # Apply the plan without asking.
    json: bool


@dataclass(frozen=True, kw_only=True)
class NodeOptions(PlanOptions):
    """The options of a guided command that runs on a node."""

    socket: Path  # The socket of the local agent.
    state_dir: Path
