"""Combines the nodes' lists of backups, so that every node reports the same ones without calling AWS.

A standby reads EC2's list less often than the owner does, and a witness never reads it.
"""

from collections.abc import Sequence

import msgspec

from agent.api.reports.backup_view import Backup
from agent.comm.rpc import EMPTY, Method, json_of
from agent.runtime.context import ServiceContext


class BackupList(msgspec.Struct, frozen=True, kw_only=True):
    """The backups of one hierarchy in one region, as a node has last read them."""

    hierarchy: str
    step: str  # "backup" for the cluster's region, or "copy" for the second one.
    age_s: float  # An age is comparable between nodes whose clocks differ.
    backups: list[Backup]


BACKUP_LISTS = Method("backup-lists", EMPTY, json_of(list[BackupList]), 3.0)


async def collect_newest(context: ServiceContext, own: Sequence[BackupList]) -> list[Backup]:
    """Return the backups in the most recent list of each hierarchy and region that a reachable node has."""
    if not context.config.backups:
        return []
    replies, _ = await context.rpc.call_all(context.cluster.alive_peers(), BACKUP_LISTS, None)
    found = [*own, *(listed for reply in replies.values() for listed in reply)]
    oldest_first = sorted(found, key=lambda listed: listed.age_s, reverse=True)
    newest = {(listed.hierarchy, listed.step): listed.backups for listed in oldest_first}
    return [backup for key in sorted(newest) for backup in newest[key]]
