"""The handler of `kage node invite`."""

from argparse import Namespace

from agent.cli.common.arguments import read_options
from agent.provision.exchange.invite import InviteOptions, invite


def run_invite(arguments: Namespace) -> int:
    """Run `kage node invite`."""
    return invite(read_options(InviteOptions, arguments, timeout_ms=arguments.timeout))
