"""The handlers of `kage unprotect` and `kage cluster destroy`."""

from argparse import Namespace

from agent.cli.common.arguments import read_options
from agent.protect.unprotect import command
from agent.protect.unprotect.options import DestroyOptions, UnprotectOptions


def unprotect(arguments: Namespace) -> int:
    """Run `kage unprotect`."""
    return command.unprotect(read_options(UnprotectOptions, arguments))


def destroy(arguments: Namespace) -> int:
    """Run `kage cluster destroy`."""
    return command.destroy(read_options(DestroyOptions, arguments))
