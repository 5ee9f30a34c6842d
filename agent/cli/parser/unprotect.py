"""Parsers of `kage unprotect` and `kage cluster destroy`, the inverses of `kage protect` and `kage init`."""

from argparse import ArgumentParser

from agent.cli.parser.builder import CommandGroup, add_state_dir
from agent.cli.parser.guided import add_plan_options


def _unprotect(commands: CommandGroup) -> None:
    parser = commands.add(
        "unprotect",
        "procedures.unprotect:unprotect",
        "return a service to systemd on the node that runs it, with its current data",
    )
    parser.add_argument("name", metavar="NAME", help="the name of the service's hierarchy")
    _add_options(parser)


def _cluster(commands: CommandGroup) -> None:
    group = commands.add("cluster", "procedures.unprotect:destroy", "remove the cluster from its hosts")
    parser = commands.add_actions(group).add(
        "destroy",
        "procedures.unprotect:destroy",
        "return every service to systemd, and remove the cluster from its hosts; no data is deleted",
    )
    parser.add_argument(
        "--this-node",
        action="store_true",
        help="remove the cluster only from this host, which was unreachable or is no longer a member",
    )
    _add_options(parser)


def _add_options(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--keep-address",
        action="store_true",
        help="keep the virtual IP address on the service's node, also after a reboot (default: remove it)",
    )
    add_plan_options(parser)
    add_state_dir(parser)


SUBCOMMANDS = (_unprotect, _cluster)
