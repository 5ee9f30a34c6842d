"""The arguments of `kage mirror snapshot`."""

from __future__ import annotations

from agent.cli.parser.builder import CommandGroup
from agent.cli.parser.values import count


def add_snapshot(actions: CommandGroup) -> None:
    """Add the subcommand to those of `kage mirror`."""
    action = actions.add(
        "snapshot",
        "operate.mirror_snapshot:make_snapshot",
        "back up a mirror, or all of a hierarchy's, as EBS snapshots",
    )
    action.add_argument("tag", metavar="TAG", nargs="?", help="the replicated resource")
    action.add_argument(
        "--hierarchy", metavar="NAME", help="instead of TAG: all mirrors of this hierarchy, at one instant"
    )
    action.add_argument(
        "--keep",
        type=count,
        metavar="N",
        help="keep this cluster's newest N backups and delete its older ones (default: keep all)",
    )
