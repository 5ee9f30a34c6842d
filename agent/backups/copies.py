"""Copies complete backups to a second region.

Invariants:
- Only the snapshots of a complete backup are copied, and each copy has all of its tags from the start.
"""

import asyncio
from collections.abc import Sequence

from agent.aws import AwsError, AwsSession
from agent.backups.catalogue import Catalogue, read_catalogue
from agent.backups.retention import COPY_OF, HOLD, TESTED, Snapshot
from agent.backups.volumes import Ec2Snapshots, SnapshotError, open_session
from agent.config.model import Config
from agent.health.goals import Observation
from agent.terminal.waiting.polling import Waiter

POLL_INTERVAL_S = 15.0
TIMEOUT_S = 86_400.0
COPY_LIMIT_CODE = "ResourceLimitExceeded"  # A region accepts 20 concurrent copies from the whole account.


async def start_copy(remote: AwsSession, source: str, members: Sequence[Snapshot], copies: Catalogue) -> bool:
    """Start to copy those snapshots of a backup that `copies` lacks, and return whether any was started.

    At EC2's limit on concurrent copies, the rest is left to the next call. Raise SnapshotError or AwsError.
    """
    _require_other_region(source, copies.region)
    present = {copy.original for copy in copies.members if copy.state != "error"}
    missing = [snapshot for snapshot in members if snapshot.id not in present]
    for count, snapshot in enumerate(missing):
        tags = {key: value for key, value in snapshot.tags.items() if key.startswith("kagemusha:")}
        tags = {key: value for key, value in tags.items() if key not in {HOLD, TESTED}}
        tags[COPY_OF] = f"{snapshot.id} {snapshot.started.isoformat()}"
        try:
            await Ec2Snapshots(remote).copy(source, snapshot.id, tags)
        except AwsError as error:
            if error.code != COPY_LIMIT_CODE:
                raise
            return count > 0
    return bool(missing)


async def check_copy_region(config: Config, region: str | None) -> None:
    """Raise SnapshotError if `region` is the cluster's own, or AwsError if that one is unknown."""
    if region is None:
        return
    with open_session(config.aws.region) as home:
        _require_other_region(await home.region(), region)


def _require_other_region(source: str, region: str) -> None:
    if source == region:
        raise SnapshotError(f"cannot copy backups to {source}, where they are taken", "name another region")


def copy_and_wait(config: Config, hierarchy: str, backup: str, region: str, *, shows_progress: bool) -> str:
    """Wait for a new backup, copy it to `region`, and return the ID of the complete copy.

    Raise SnapshotError or AwsError.
    """

    def poll() -> Observation:
        try:
            return runner.run(_advance(home, remote, config, hierarchy, backup=backup))
        except AwsError as error:
            if not error.passing:
                raise
            return Observation(text=str(error))

    hint = "EBS continues what it has started; `kage mirror backups` shows the state"
    waiter = Waiter(
        timeout_s=TIMEOUT_S, interval_s=POLL_INTERVAL_S, shows_progress=shows_progress, interrupt_hint=hint
    )
    with asyncio.Runner() as runner, open_session(config.aws.region) as home, open_session(region) as remote:
        result, _ = waiter.until(poll, lambda observation: observation)
    if not result.reached:
        raise SnapshotError(f"{backup} has no copy in {region}: {result.text}", "run the command again")
    return result.text


async def _advance(
    home: AwsSession, remote: AwsSession, config: Config, hierarchy: str, *, backup: str
) -> Observation:
    local = await read_catalogue(home, config, hierarchy)
    members = found = local.snapshots.get(backup, ())
    if any(item.id == backup and item.state == "complete" for item in local.backups):
        copies, originals = await read_catalogue(remote, config, hierarchy), {item.id for item in members}
        for copy in copies.backups:
            if copies.snapshots[copy.id][0].original in originals and copy.state == "complete":
                return Observation(reached=True, text=copy.id)
        found = [copy for copy in copies.members if copy.original in originals]
        if all(copy.state != "error" for copy in found):
            await start_copy(remote, local.region, members, copies)
    if failed := [f"{item.id} has failed. {item.error}" for item in found if item.state == "error"]:
        return Observation(failed=True, text=failed[0].strip())
    return Observation(text=f"waiting for EBS to complete {backup} and its copy")
