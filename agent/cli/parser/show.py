"""Parsers of the subcommands that show the cluster's current state and history, and of `kage console`."""

from argparse import ArgumentParser
from pathlib import Path

from agent.cli.parser.builder import CONSOLE_SOCKET, CommandGroup, add_hierarchy
from agent.cli.parser.values import Default, absolute_path, count, moment, month


def _status(commands: CommandGroup) -> None:
    parser = commands.add(
        "status", "show.status:show_status", "show the state of the nodes, comm paths and hierarchies"
    )
    parser.add_argument(
        "name",
        metavar="NAME",
        nargs="?",
        help="show this hierarchy, or the one that contains this resource, in detail (default: all "
        "hierarchies)",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--watch", action="store_true", help="keep refreshing the display until Ctrl-C")
    mode.add_argument(
        "--check",
        action="store_true",
        help="print a summary for a monitoring system, and exit with 0 (healthy), 1 (degraded), 2 (down) or "
        "3 (unknown, or the agent is unreachable)",
    )


def _nodes(commands: CommandGroup) -> None:
    commands.add(
        "nodes",
        "show.status:show_nodes",
        "show details of each node and its comm paths",
        alias_of="`kage node list`",
    )


def _explain(commands: CommandGroup) -> None:
    parser = commands.add(
        "explain",
        "show.status:explain",
        "explain why a hierarchy runs on its current node and not on the other nodes",
    )
    add_hierarchy(parser)


def _is_active(commands: CommandGroup) -> None:
    parser = commands.add(
        "is-active",
        "show.is_active:is_active",
        "exit with code 0 only if a hierarchy is in service on this node",
    )
    add_hierarchy(parser)


def _events(commands: CommandGroup) -> None:
    parser = commands.add(
        "events", "show.events:show_events", "show the event log of the cluster, oldest event first"
    )
    parser.add_argument(
        "--limit",
        type=count,
        default=Default(20),
        metavar="N",
        help="the maximum number of events to show (default: 20, or 1000 with --since or --until)",
    )
    parser.add_argument("--follow", action="store_true", help="keep printing new events until Ctrl-C")
    parser.add_argument(
        "--severity",
        choices=("info", "warning", "alarm"),
        default="info",
        metavar="SEVERITY",
        help="the minimum severity to show: info (default), warning or alarm",
    )
    _add_history_filters(parser)


def _logs(commands: CommandGroup) -> None:
    parser = commands.add(
        "logs",
        "show.logs:show_logs",
        "show the log of this node's agent from the systemd journal, including the output of scripts",
    )
    parser.add_argument(
        "-n",
        "--limit",
        type=count,
        metavar="N",
        help="the maximum number of lines to show (default: 100, or all with --since or --until)",
    )
    parser.add_argument("-f", "--follow", action="store_true", help="keep printing new lines until Ctrl-C")
    _add_time_range(parser)


def _report(commands: CommandGroup) -> None:
    parser = commands.add(
        "report",
        "show.report:show_report",
        "show the availability of each hierarchy in a month, and list each outage",
    )
    parser.add_argument(
        "--month",
        type=month,
        nargs="?",
        metavar="MONTH",
        help="the month to report on, such as 2026-12 (default: the current month)",
    )


def _ready(commands: CommandGroup) -> None:
    parser = commands.add(
        "ready", "operate.ready_files:run_ready", "show whether the standbys are ready to take over"
    )
    parser.add_argument(
        "name",
        metavar="NAME",
        nargs="?",
        help="the name of a hierarchy, or the tag of any resource in it (default: all hierarchies)",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--list", action="store_true", help="list what a standby needs, how each item is tested, and why"
    )
    mode.add_argument(
        "--diff",
        action="store_true",
        help="show how the standbys' configuration files differ from the owner's",
    )
    mode.add_argument(
        "--copy",
        metavar="PATH",
        nargs="*",
        action="extend",
        type=absolute_path,
        help="show the differences in these files or directories, or in the application's configuration, "
        "and copy the owner's versions to the standbys",
    )
    mode.add_argument(
        "--accept",
        metavar="FILE[:SETTING]",
        action="append",
        type=absolute_path,
        help="let this file, or one setting in it such as a server ID, differ between nodes",
    )
    for option, goal in (
        ("--wait", "the standbys are ready"),
        ("--wait-in-sync", "all replicas are in sync"),
    ):
        text = f"wait until {goal}; fail after 10 minutes in which no resync makes progress"
        mode.add_argument(option, action="store_true", help=text)
    parser.add_argument(
        "--from",
        dest="source",
        metavar="NODE",
        help="with --copy, keep this node's versions even if that discards a change; a standby's versions "
        "are copied to the owner",
    )
    parser.add_argument("--yes", action="store_true", help="copy without showing the contents or asking")
    parser.add_argument(
        "--force", action="store_true", help="with --copy, also copy settings that work only on the owner"
    )


def _metrics(commands: CommandGroup) -> None:
    commands.add(
        "metrics", "show.metrics:show_metrics", "print this node's metrics in the Prometheus text format"
    )


def _timeline(commands: CommandGroup) -> None:
    parser = commands.add(
        "timeline",
        "show.timeline:show_timelines",
        "show the steps of the most recent failovers and switchovers, with their durations",
    )
    parser.add_argument(
        "--last",
        type=count,
        default=Default(1),
        metavar="N",
        help="the number of failovers and switchovers to show (default: 1, or all with --since or --until)",
    )
    _add_history_filters(parser)


def _add_time_range(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--since",
        type=moment,
        metavar="TIME",
        help='the start of the time range: 2h (two hours ago), 14:30, 2026-12-24 or "2026-12-24 14:30"',
    )
    parser.add_argument(
        "--until",
        type=moment,
        metavar="TIME",
        help="the end of the time range, in the same formats as --since",
    )


def _add_history_filters(parser: ArgumentParser) -> None:
    """Add the options that filter the event history by time range, subject and recording node."""
    _add_time_range(parser)
    parser.add_argument(
        "--of", default="", metavar="NAME", help="show only entries about this hierarchy, resource or node"
    )
    parser.add_argument("--here", action="store_true", help="show only entries that the local node recorded")


def _pools(commands: CommandGroup) -> None:
    commands.add(
        "pools",
        "operate.balancers:show_pools",
        "show the backends of each load balancer pool, and their states",
    )


def _classes(commands: CommandGroup) -> None:
    commands.add(
        "classes",
        "operate.balancers:show_classes",
        "show how many requests of each load balancer request class met their response time goal",
    )


def _console(commands: CommandGroup) -> None:
    parser = commands.add(
        "console", "tools.console:show_address", "print a one-time sign-in URL for the web console"
    )
    roles = parser.add_mutually_exclusive_group()
    for role, permissions in (
        ("guest", "only view the cluster"),
        ("administrator", "also stop services, discard data and change the configuration"),
    ):
        roles.add_argument(
            f"--{role}",
            dest="role",
            action="store_const",
            const=role,
            help=f"sign in with the {role} role, which may {permissions}",
        )
    parser.set_defaults(role="operator")
    parser.add_argument(
        "--user",
        metavar="NAME",
        help="the user name to show in the console and in logs (default: the current user)",
    )
    actions = commands.add_actions(parser, required=False)
    actions.add(
        "passwd",
        "tools.console:show_password",
        "hash a password, and print the line to add to [console.user.NAME]",
    )
    serve = actions.add(
        "serve",
        "tools.console:serve",
        "run this node's web console in the foreground (used by the systemd unit)",
    )
    serve.add_argument(
        "--agent",
        type=Path,
        default=CONSOLE_SOCKET,
        metavar="PATH",
        help=f"the Unix socket on which the agent accepts the console's requests (default: {CONSOLE_SOCKET})",
    )


SUBCOMMANDS = (
    _status,
    _nodes,
    _explain,
    _is_active,
    _events,
    _logs,
    _report,
    _ready,
    _metrics,
    _timeline,
    _pools,
    _classes,
    _console,
)
