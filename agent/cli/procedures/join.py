"""The handler of `kage join`."""

from argparse import Namespace

from agent.cli.common.arguments import read_options
from agent.provision.join import JoinOptions, join


def run_join(arguments: Namespace) -> int:
    """Run `kage join`."""
    return join(read_options(JoinOptions, arguments, timeout_ms=arguments.timeout))
