"""The manifest, a file on each mirror with which a backup describes the host that it was taken from.

Invariants:
- The manifest is written only where the application cannot reach it: in a private directory, at the top of a
  mounted mirror that only root can write to.
- It has no value that the configuration's masking hides.
- A manifest that cannot be written never prevents a backup, even on a frozen filesystem.
"""

import asyncio
import logging
import subprocess
import tempfile
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from agent.api.requests.hosts import HostError
from agent.config.model import Config
from agent.config.redaction import redact_toml
from agent.core.ids import NodeId
from agent.decoding import decode_json
from agent.executor.starts.restore_gate import WORK_DIRECTORY, mirrored_filesystems
from agent.guided.hosts import system
from agent.readiness.comparison.packages import PackageDatabase
from recovery_kits.filesystem.device import FilesystemParameters
from recovery_kits.filesystem.mounts import read_mounts
from recovery_kits.registry import kits

MANIFEST = WORK_DIRECTORY / "manifest.json"
WRITE_TIMEOUT_S = 10.0
MAX_BYTES = 8 << 20
# Writes the standard input to the manifest of the mount point $1. A process can be abandoned if it hangs.
_WRITE_SCRIPT = f"""
cd "$1"; mountpoint -q .
[ -n "$(find . -maxdepth 0 -user "$(id -u)" ! -perm /022)" ] || exit 0
umask 077; mkdir -p {WORK_DIRECTORY}; cd -P {WORK_DIRECTORY}
[ -n "$(find . -maxdepth 0 -user "$(id -u)" ! -perm /077)" ]
trap 'rm -f manifest.$$' EXIT
cat >manifest.$$; sync manifest.$$; mv manifest.$$ {MANIFEST.name}; sync .
"""

_log = logging.getLogger(__name__)


class BackupManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the active node when a backup was taken there."""

    cluster: str
    hierarchy: str
    mirrors: dict[str, str] = {}  # The mount point of each mirror, by its tag.
    directories: dict[str, str] = {}  # The source of each bind mount, by its mount point.
    accounts: dict[str, int] = {}  # The IDs, under keys such as "user postgres" and "group mail".
    packages: dict[str, str] = {}  # The version of each installed package.
    tables: dict[str, Any] = {}  # The hierarchy's part of the configuration, with its secrets masked.


async def write_manifest(config: Config, hierarchy: str, node: str) -> None:
    """Store the manifest on the mirrors, if this host has mounted them. `node` is the hierarchy's owner."""
    mirrors, directories = _read_mounts(config, hierarchy, NodeId(node))
    mounted = {mount.mount_point for mount in read_mounts()}
    if not mirrors or not mounted.issuperset(mirrors.values()):
        return
    manifest = BackupManifest(
        cluster=config.cluster.name,
        hierarchy=hierarchy,
        mirrors=mirrors,
        directories=directories,
        accounts=system.local_accounts(),
        packages=await list_packages(),
        tables=tomllib.loads(redact_toml(config.text.removeprefix("\ufeff"), kits()))["hierarchy"][hierarchy],
    )
    content = msgspec.json.format(msgspec.json.encode(manifest), indent=1)
    await asyncio.gather(*(asyncio.to_thread(_store, root, content) for root in mirrors.values()))


def read_manifest(root: Path) -> BackupManifest | None:
    """Return the manifest of the filesystem at `root`, or None if it has no valid one."""
    path = root / MANIFEST
    with suppress(OSError, RecursionError, ValueError, msgspec.DecodeError):
        if path.resolve() == root.resolve() / MANIFEST and path.is_file() and path.stat().st_size < MAX_BYTES:
            return decode_json(path.read_bytes(), type=BackupManifest)
    return None


async def list_packages() -> dict[str, str]:
    """Return the versions of this host's packages, or none if they cannot be listed."""

    async def run(*argv: str, **_options: Any) -> str:
        return await asyncio.to_thread(system.run, *argv)

    database = PackageDatabase(run)
    with suppress(HostError, OSError):
        await database.refresh()
        return {name: package.version for name, package in (await database.installed()).items()}
    return {}


def _read_mounts(config: Config, hierarchy: str, node: NodeId) -> tuple[dict[str, str], dict[str, str]]:
    """Return the mount point of each mirror, and the source of each bind mount."""
    spec = next((spec for spec in config.cluster.hierarchies if spec.name == hierarchy), None)
    if spec is None:  # The file may differ from the agent's configuration.
        return {}, {}
    own = {
        resource.tag: parameters
        for resource in spec.resources
        if isinstance(parameters := config.resources[resource.tag].parameters.get(node), FilesystemParameters)
    }
    return (
        {str(mirror): str(own[tag].mount_point) for tag, mirror in mirrored_filesystems(spec, own).items()},
        {str(item.mount_point): item.device for item in own.values() if item.is_bind},
    )


def _store(root: str, content: bytes) -> None:
    try:
        with tempfile.TemporaryFile() as file:
            file.write(content)
            file.seek(0)
            argv = ("sh", "-ec", _WRITE_SCRIPT, "sh", root)
            process = subprocess.Popen(argv, stdin=file, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        has_failed = process.wait(WRITE_TIMEOUT_S) != 0
    except OSError, subprocess.TimeoutExpired:  # The write continues if the filesystem is thawed.
        has_failed = True
    if has_failed:
        _log.warning("Cannot write %s, so this backup may have an outdated manifest", Path(root, MANIFEST))
