"""The udev rule that keeps mdadm's rules away from the replicas of one mirror.

mdadm's packages have rules that add a block device to the running array whose UUID it carries, and Red Hat's
ignores `AUTO -all`. All of them act on the type `linux_raid_member`, so this rule gives the replicas another
type. Only the UUID identifies every such device, including a volume that was restored from a snapshot, and it
depends on the configuration. The source therefore writes the rule itself, instead of a package.

Invariants:
- The rule matches no device of another array.
- The rule is in /run, so it lasts as long as the array can, even if the agent is stopped or uninstalled.
- A failure is only logged, because the source does not rely on the rule (see replication/attachment.py).
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from uuid import UUID

from agent.system.files import file_labels
from agent.system.files.atomic_file import replace_file
from recovery_kits.contract import CommandFailed, Tools

RUNTIME = Path("/run/udev")
_RELOAD_TIMEOUT_S = 2


def rule_path(mirror: UUID) -> Path:
    """Return the path of the rule. udev runs blkid in its rules 60, and mdadm's rules start at 63."""
    return RUNTIME / f"rules.d/62-kagemusha-{mirror}.rules"


async def install_rule(mirror: UUID, tools: Tools) -> None:
    """Write the rule for the array `mirror` unless it is current, and make a running udev load it."""
    try:
        if await asyncio.to_thread(_write_rule, mirror):
            # Without this request, udev can take three seconds to notice the file.
            await tools.run("udevadm", "control", "--reload", f"--timeout={_RELOAD_TIMEOUT_S}")
    except (OSError, CommandFailed) as error:
        tools.log(f"cannot activate {rule_path(mirror)}, which keeps udev from adding replicas: {error}")


def remove_rule(mirror: UUID) -> None:
    """Delete the rule for the array `mirror`, if there is one. udev notices that by itself."""
    with suppress(OSError):  # A remaining rule is harmless, and the next boot removes it.
        rule_path(mirror).unlink()


def _write_rule(mirror: UUID) -> bool:
    """Write the rule unless it is current, and return whether a running udev has to load it."""
    path = rule_path(mirror)
    rule = (
        "# Kagemusha has written this file, because only its agent may add a replica to a mirror.\n"
        f'SUBSYSTEM=="block", ENV{{ID_FS_TYPE}}=="linux_raid_member", ENV{{ID_FS_UUID}}=="{mirror}", '
        'ENV{ID_FS_TYPE}="kagemusha_replica"\n'
    ).encode()
    if path.exists() and path.read_bytes() == rule:
        return False
    file_labels.make_directories(path.parent, 0o755)
    replace_file(path, rule, mode=0o644)
    return (RUNTIME / "control").exists()
