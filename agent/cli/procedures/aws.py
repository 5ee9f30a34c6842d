"""The handlers of `kage aws`."""

from argparse import Namespace

from agent.cli.common.arguments import read_options
from agent.provision.aws.options import SetupOptions, TeardownOptions
from agent.provision.aws.setup import set_up
from agent.provision.aws.teardown import tear_down


def run_setup(arguments: Namespace) -> int:
    """Run `kage aws setup`."""
    return set_up(read_options(SetupOptions, arguments))


def run_teardown(arguments: Namespace) -> int:
    """Run `kage aws teardown`."""
    return tear_down(read_options(TeardownOptions, arguments))
