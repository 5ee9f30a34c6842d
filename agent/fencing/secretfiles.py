"""The files that hold fencing's secrets: whoever reads one can switch the nodes' power.

Keeps: one that other users can read is never taken into force. Fencing goes on with what is in force already.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.config.model import Config
from agent.config.schema.fencing import AgentLevel, ClusterLabsTarget, FencingLevel


def exposed(target: ClusterLabsTarget) -> Iterator[tuple[str, str]]:
    """Each of its files that other users can read: what is wrong, and what fixes it. Blocks."""
    for secret in target.secrets:
        key, _, path = secret.partition("=")
        try:
            status = Path(path).stat()
        except OSError:  # reading it tells
            continue
        if (mode := status.st_mode & 0o777) & 0o077:
            yield f"{key}: {path} has mode {mode:04o}: others can read it", f"chmod 0400 {path}"
        if status.st_uid not in {0, os.geteuid()}:
            yield f"{key}: {path} belongs to uid {status.st_uid}, who can read it", f"chown root {path}"


def all_exposed(levels: Sequence[FencingLevel]) -> list[str]:
    """The same of every target, each file once, with what fixes it. Blocks."""
    targets = [each for level in levels if isinstance(level, AgentLevel) for each in level.targets.values()]
    return list(dict.fromkeys(": ".join(each) for target in targets for each in exposed(target)))


def exposed_by(new: Config, before: Config | None) -> list[str]:
    """What a new configuration would bring into force of these; `before` is in force. Blocks."""
    borne = all_exposed(before.fencing_levels) if before is not None else ()
    return [each for each in all_exposed(new.fencing_levels) if each not in borne]
