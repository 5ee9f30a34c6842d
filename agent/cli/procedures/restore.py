"""The handler of `kage mirror restore`."""

from argparse import Namespace

from agent.backups.restore.command import restore
from agent.backups.restore.options import RestoreOptions
from agent.cli.common.arguments import read_options


def run_restore(arguments: Namespace) -> int:
    """Run `kage mirror restore`."""
    return restore(read_options(RestoreOptions, arguments, timeout_ms=arguments.timeout))
