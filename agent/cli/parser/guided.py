"""Parsers of the guided set-up subcommands, which show a plan and ask before they change anything."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable

from agent.cli.parser import values
from agent.cli.parser.builder import CommandGroup, add_dry_run, add_node, add_state_dir, add_timeout


def add_plan_options(parser: ArgumentParser) -> None:
    """Add `--dry-run` and `--yes`, which `agent.cli.guided.steps.run_plan` reads."""
    add_dry_run(parser)
    parser.add_argument("--yes", action="store_true", help="apply the plan without asking for confirmation")


def _init(commands: CommandGroup) -> None:
    parser = commands.add(
        "init",
        "guided.init:init",
        "create a cluster on this host, start its agent, and invite the other nodes",
    )
    parser.add_argument("name", metavar="CLUSTER", help="the name of the new cluster")
    parser.add_argument(
        "--peer",
        dest="peers",
        type=values.named_address,
        action="append",
        required=True,
        metavar="ADDRESS",
        help="the IP address of another node, or NAME=ADDRESS to choose its name; can be repeated",
    )
    parser.add_argument(
        "--vip",
        type=values.address,
        metavar="ADDRESS",
        help="the virtual IP that `kage protect` gives to the service; on AWS, outside the VPC's range",
    )
    parser.add_argument(
        "--witness",
        dest="witnesses",
        type=values.named_address,
        action="append",
        default=[],
        metavar="ADDRESS",
        help="a host that only votes, given like --peer; two nodes need one unless they are on AWS",
    )
    parser.add_argument("--node", metavar="NODE", help="the name of this node (default: its host name)")
    parser.add_argument(
        "--address",
        type=values.address,
        metavar="ADDRESS",
        help="the address of this node (default: the address from which it reaches the first peer)",
    )
    parser.add_argument(
        "--port",
        type=values.port,
        default=7400,
        metavar="PORT",
        help="the UDP and TCP port between the nodes (default: %(default)s)",
    )
    parser.add_argument(
        "--no-watchdog",
        dest="watchdog",
        action="store_false",
        help="configure no watchdog, for hosts that cannot have one, such as containers",
    )
    _add_no_start(parser)
    add_state_dir(parser)
    add_plan_options(parser)


def _join(commands: CommandGroup) -> None:
    parser = commands.add(
        "join", "guided.join:join", "join a cluster with an invitation from `kage init` or `kage node invite`"
    )
    parser.add_argument(
        "--yes",
        action="store_true",
        help="do not ask for confirmation; after `kage node invite`, this includes replacing existing files",
    )
    add_node(parser)
    add_state_dir(parser)
    add_timeout(parser, "10min")
    add_dry_run(parser)
    parser.add_argument(
        "--start",
        action="store_true",
        default=None,
        help="enable and start the agent (default: only with an invitation from `kage init`)",
    )
    _add_no_start(parser)


def _add_no_start(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--no-start",
        dest="start",
        action="store_false",
        default=None,
        help="do not install, enable or start any systemd unit",
    )


SUBCOMMANDS: tuple[Callable[[CommandGroup], None], ...] = (_init, _join)
