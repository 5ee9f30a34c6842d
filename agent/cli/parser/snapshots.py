"""The arguments of `kage mirror snapshot`."""

from __future__ import annotations

from agent.cli.parser.menu import Menu
from agent.cli.parser.values import count


def add_snapshot(actions: Menu) -> None:
    """Add the subcommand to those of `kage mirror`."""
    action = actions.add(
        "snapshot", "mirror_snapshot:make_snapshot", "make a backup: an EBS snapshot of a standby's copy"
    )
    action.add_argument("tag", metavar="TAG", help="the replicated resource")
    action.add_argument(
        "--keep",
        type=count,
        metavar="N",
        help="keep the newest N snapshots and delete the others (default: keep all)",
    )
