"""Parsers of `kage mirror snapshot` and `kage mirror backups`, and the options that enable backups."""

from argparse import ArgumentParser

from agent.cli.parser.builder import CommandGroup
from agent.cli.parser.values import backup_interval, cluster_name, copy_region, count


def add_snapshot(actions: CommandGroup) -> None:
    """Add the actions `snapshot` and `backups` to the subcommand `kage mirror`."""
    action = actions.add(
        "snapshot",
        "procedures.backups:run_snapshot",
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
    action.add_argument(
        "--copy-to",
        type=copy_region,
        metavar="REGION",
        help="with --hierarchy, also copy the backup to this region, and wait until the copy is complete",
    )
    action = actions.add(
        "backups", "procedures.backups:run_backups", "list the backups, with their age and last test"
    )
    action.add_argument("hierarchy", metavar="HIERARCHY", nargs="?", help="the hierarchy (default: all)")
    action.add_argument(
        "--from-cluster",
        type=cluster_name,
        metavar="NAME",
        help="list the backups and copies that the cluster with this name has in this region",
    )


def add_backup_permissions(parser: ArgumentParser) -> None:
    """Add the options with which `kage aws setup` and `kage iam-policy` grant what backups need."""
    allow = "allow the nodes to take, test and restore backups"
    parser.add_argument("--with-backups", action="store_true", help=f"{allow}, which AWS bills")
    parser.add_argument(
        "--copy-backups-to", type=copy_region, metavar="REGION", help=f"{allow}, and to copy them there"
    )
    parser.add_argument(
        "--restore-from", type=cluster_name, metavar="CLUSTER", help=f"{allow}, also those of this cluster"
    )


def add_schedule_options(parser: ArgumentParser) -> None:
    """Add the options with which `kage protect` turns the backup schedule on."""
    parser.add_argument(
        "--backup-every",
        type=backup_interval,
        metavar="TIME",
        help="back up the mirror as EBS snapshots at this interval, such as 24h; AWS bills them",
    )
    parser.add_argument(
        "--copy-backups-to",
        type=copy_region,
        metavar="REGION",
        help="copy each backup to this second region; the interval defaults to 24h",
    )
