"""The handler of `kage mirror restore`."""

from __future__ import annotations

from argparse import Namespace

from agent.cli.common.arguments import read_options
from agent.cli.guided.restore.command import restore
from agent.cli.guided.restore.options import RestoreOptions


def run_restore(arguments: Namespace) -> int:
    """Run `kage mirror restore`."""
    return restore(read_options(RestoreOptions, arguments, timeout_ms=arguments.timeout))
