"""Permission checks for the secret files of fence agents. Anyone who can read one can power off the nodes.

Invariants:
- A configuration that adds a secret file readable by other users is never activated.
- Fencing continues to use such a file if it is already part of the active configuration.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.config.model import Config
from agent.config.schema.fencing import AgentLevel, ClusterLabsTarget, FencingLevel
from agent.system.text import shell_word


def find_exposed_secrets(target: ClusterLabsTarget) -> Iterator[tuple[str, str]]:
    """Yield (problem, remedy) for each secret file of `target` that other users can read.

    This function performs blocking disk I/O.
    """
    for secret in target.secrets:
        key, _, path = secret.partition("=")
        try:
            status = Path(path).stat()
        except OSError:  # The error is reported when the file is read.
            continue
        if (mode := status.st_mode & 0o777) & 0o077:
            yield (
                f"{key}: {path} has mode {mode:04o}, so other users can access it",
                f"chmod 0400 {shell_word(path)}",
            )
        if status.st_uid not in {0, os.geteuid()}:
            yield (
                f"{key}: {path} is owned by uid {status.st_uid}, so that user can read it",
                f"chown root {shell_word(path)}",
            )


def all_exposed_secrets(levels: Sequence[FencingLevel]) -> list[str]:
    """Return "problem: remedy" messages for the fence agents' secret files that others own or can access.

    All fencing `levels` are checked. Duplicates are omitted. This function performs blocking disk I/O.
    """
    targets = [
        target for level in levels if isinstance(level, AgentLevel) for target in level.targets.values()
    ]
    return list(
        dict.fromkeys(": ".join(exposure) for target in targets for exposure in find_exposed_secrets(target))
    )


def newly_exposed_secrets(new: Config, before: Config | None) -> list[str]:
    """Return the messages for insecure secret files that `new` adds to the active configuration `before`.

    This function performs blocking disk I/O.
    """
    grandfathered = all_exposed_secrets(before.fencing_levels) if before is not None else ()
    return [problem for problem in all_exposed_secrets(new.fencing_levels) if problem not in grandfathered]
