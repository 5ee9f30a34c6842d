"""The handler of `kage protect`."""

from argparse import Namespace

from agent.cli.common.arguments import read_options
from agent.protect import command
from agent.protect.options import ProtectOptions


def protect(arguments: Namespace) -> int:
    """Run `kage protect`."""
    return command.protect(read_options(ProtectOptions, arguments))
