"""Parser of `kage mirror snapshot`, which backs up mirrors as EBS snapshots."""

from __future__ import annotations

from agent.cli.parser.builder import CommandGroup
from agent.cli.parser.values import count


def add_snapshot(actions: CommandGroup) -> None:
    """Add the action `snapshot` to the subcommand `kage mirror`."""
    action = actions.add(
        "snapshot",
        "operate.mirror_snapshot:make_snapshot",
        "back up one mirror, or all mirrors of a hierarchy, as EBS snapshots",
    )
    action.add_argument("tag", metavar="TAG", nargs="?", help="the tag of the mirror resource")
    action.add_argument(
        "--hierarchy",
        metavar="NAME",
        help="snapshot all mirrors of this hierarchy at the same point in time; use instead of TAG",
    )
    action.add_argument(
        "--keep",
        type=count,
        metavar="N",
        help="keep this cluster's newest N backups, and delete its older ones (default: keep all)",
    )
