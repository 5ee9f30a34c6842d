"""Builds the mount(8) command, so that no user's link redirects it (`agent.system.files.user_paths`).

mount follows links, so the owner of a mount point's parent could otherwise have its data mounted over /etc.
"""

import asyncio
import os
import re
from contextlib import suppress

from agent.system.files import user_paths
from recovery_kits.contract import Run
from recovery_kits.filesystem.device import Device, FilesystemParameters

# Makes $1 the shell's directory, which no rename can redirect, unless a symbolic link leads there.
ENTER_SCRIPT = 'cd -P "$1" || exit; [ "$PWD" = "$1" ] || { echo "a symbolic link leads to $1"; exit 1; }; '
_MOUNT_HERE_SCRIPT = ENTER_SCRIPT + 'shift; exec mount --no-canonicalize "$@" .'
_PLAIN_BIND = frozenset({"bind", "rbind", "defaults", "rw"})
_PROPAGATION = re.compile(r"r?(shared|slave|private|unbindable)")


async def build_mount_command(parameters: FilesystemParameters, options: str, run: Run) -> list[str]:
    """Return the command for a mount or a remount. Raise OSError if a user's link is in the way."""
    point = str(parameters.mount_point)
    if options.startswith("remount"):
        return ["mount", "-o", options, "--", point]
    arguments = ["-t", parameters.type, "-o", options, "--"]
    is_replaceable = await asyncio.to_thread(_check_paths, parameters)
    if not (is_replaceable and _can_mount_on_working_directory(parameters)):
        return ["mount", *arguments, parameters.device, point]
    # With --no-canonicalize, mount resolves neither a tag such as LABEL= nor a link.
    source = (await Device.find(parameters, run)).path if parameters.is_block_device else parameters.device
    source = await asyncio.to_thread(os.path.realpath, source)
    return ["sh", "-c", _MOUNT_HERE_SCRIPT, "sh", point, *arguments, source]


def _check_paths(parameters: FilesystemParameters) -> bool:
    """Raise OSError if a user's link is in the way, and return whether a user can replace the mount point."""
    point = parameters.mount_point
    user_paths.resolve(point)
    if parameters.is_bind or parameters.is_image:
        with suppress(FileNotFoundError), user_paths.pin(parameters.device):  # mount reports a missing one.
            pass
    return point.is_dir() and user_paths.is_replaceable(point)


def _can_mount_on_working_directory(parameters: FilesystemParameters) -> bool:
    """Return whether mount needs neither a helper nor a second call, for which "." would be hidden."""
    if parameters.is_bind:
        return parameters.flags <= _PLAIN_BIND
    return parameters.is_block_device and not any(map(_PROPAGATION.fullmatch, parameters.flags))
