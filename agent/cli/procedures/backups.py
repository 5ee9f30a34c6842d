"""The handlers of `kage mirror snapshot` and `kage mirror backups`."""

from argparse import Namespace

from agent.backups.listing import ListOptions, list_backups
from agent.backups.mirror_snapshot import SnapshotOptions, make_snapshot
from agent.cli.common.arguments import read_options


def run_snapshot(arguments: Namespace) -> int:
    """Run `kage mirror snapshot`."""
    return make_snapshot(read_options(SnapshotOptions, arguments))


def run_backups(arguments: Namespace) -> int:
    """Run `kage mirror backups`."""
    return list_backups(read_options(ListOptions, arguments))
