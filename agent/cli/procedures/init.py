"""The handler of `kage init`."""

from argparse import Namespace

from agent.cli.common.arguments import read_options
from agent.provision.init import init
from agent.provision.init_options import InitOptions


def run_init(arguments: Namespace) -> int:
    """Run `kage init`."""
    return init(read_options(InitOptions, arguments))
