"""Finds the directories of databases that releases up to 0.7.0 created as root, for `kage upgrade --plan`."""

import asyncio
import pwd
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from agent.config.model import Config
from agent.core.ids import NodeId, Tag
from agent.executor.factory import KitCreationError, KitFactory
from agent.executor.starts.data_placement import is_on_system_disk
from agent.executor.starts.needed_directories import find_uncreated
from agent.system.systemd import tmpfiles
from recovery_kits.contract import CommandFailed, Finding
from recovery_kits.databases.kit import DatabaseKit, DatabaseParameters
from recovery_kits.sdk.takeover import NeededDirectory

TIMEOUT_S = 20.0  # The time for one database to report its settings.


def find_uncreated_directories(config: Config) -> Iterator[Finding]:
    """Yield a finding for each directory that needs a line in tmpfiles.d, and for each unchecked database."""
    for tag, setup in config.resources.items():
        # Nodes usually share their parameters. Those that match this host find the data.
        nodes = {
            parameters: node
            for node, parameters in setup.parameters.items()
            if isinstance(parameters, DatabaseParameters)
        }
        results = [found for node in nodes.values() if (found := _inspect(config, node, tag)) is not None]
        if nodes and not results:
            yield Finding(
                f"the directories that {tag} needs cannot be checked here",
                f"run `kage upgrade --plan` as root on the node where {tag} is in service",
                note=True,
            )
        for directory in (directory for found in results for directory in found):
            yield Finding(
                f"the agent will no longer create {directory.path}, which {tag} needs for {directory.why}",
                tmpfiles.describe_remedy(directory.path, directory.user),
            )


def _inspect(config: Config, node: NodeId, tag: Tag) -> list[NeededDirectory] | None:
    """Return a database's uncreated directories, or None if this host cannot read its settings."""
    with (
        tempfile.TemporaryDirectory(prefix="kage-upgrade-") as directory,
        closing(KitFactory(node, config, Path(directory))) as factory,
        suppress(CommandFailed, KitCreationError, OSError),
    ):
        kit = factory.build(config)[tag]
        assert isinstance(kit, DatabaseKit)
        return asyncio.run(_find_uncreated(kit))
    return None


async def _find_uncreated(kit: DatabaseKit[Any]) -> list[NeededDirectory] | None:
    async with asyncio.timeout(TIMEOUT_S):
        if (needed := await kit.needed_directories()) is None:
            return None
        local = [directory for directory in needed if _may_be_local(directory, kit.parameters.data)]
        return await find_uncreated(kit.tools.run, needed, assumed_missing=local)


def _may_be_local(directory: NeededDirectory, data: Path) -> bool:
    """Return whether the agent may have created a directory on only this host, so that a standby lacks it."""
    account = pwd.getpwnam(directory.user)
    path = Path(directory.path).resolve()
    if not path.is_dir() or path.stat().st_uid != account.pw_uid or path == Path(account.pw_dir):
        return False
    is_beside_data = path.stat().st_dev == data.stat().st_dev and not is_on_system_disk(path)
    return not (is_beside_data or path.is_relative_to(data.resolve()))
