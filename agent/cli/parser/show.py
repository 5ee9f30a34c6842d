"""Verbs that show what is so and what was."""

from __future__ import annotations

from argparse import ArgumentParser
from pathlib import Path

from agent.cli.parser.builder import CONSOLE_SOCKET, CommandGroup, add_hierarchy
from agent.cli.parser.values import Default, count, moment, month


def _status(menu: CommandGroup) -> None:
    verb = menu.add("status", "show.status:show_status", "show nodes, comm paths and hierarchies")
    verb.add_argument(
        "name", metavar="NAME", nargs="?", help="one hierarchy in full, or that of a resource (default: all)"
    )
    verb.add_argument("--watch", action="store_true", help="follow on the terminal until Ctrl-C")


def _nodes(menu: CommandGroup) -> None:
    menu.add("nodes", "show.status:show_nodes", "show all that is known of the nodes and their comm paths")


def _explain(menu: CommandGroup) -> None:
    verb = menu.add(
        "explain", "show.status:explain", "say why a hierarchy runs on a node, and not on the others"
    )
    add_hierarchy(verb)


def _is_active(menu: CommandGroup) -> None:
    verb = menu.add(
        "is-active", "show.is_active:is_active", "exit with 0 where a hierarchy is in service on this node"
    )
    add_hierarchy(verb)


def _events(menu: CommandGroup) -> None:
    verb = menu.add("events", "show.events:show_events", "show what happened, oldest first")
    verb.add_argument(
        "--limit",
        type=count,
        default=Default(20),
        metavar="N",
        help="how many (default 20; with --since or --until all, but 1000 at most)",
    )
    verb.add_argument("--follow", action="store_true", help="continue with new ones until Ctrl-C")
    verb.add_argument(
        "--severity",
        choices=("info", "warning", "alarm"),
        default="info",
        metavar="SEVERITY",
        help="info (default), warning or alarm: this severity and higher",
    )
    _add_window(verb)


def _report(menu: CommandGroup) -> None:
    verb = menu.add(
        "report", "show.report:show_report", "show how long hierarchies were in service, and each outage"
    )
    verb.add_argument(
        "--month", type=month, nargs="?", metavar="MONTH", help="such as 2026-12 (default: this month)"
    )


def _ready(menu: CommandGroup) -> None:
    verb = menu.add("ready", "show.ready:show_ready", "show whether the standbys are ready to take over")
    verb.add_argument(
        "name", metavar="NAME", nargs="?", help="a hierarchy, or a resource in it (default: all)"
    )


def _metrics(menu: CommandGroup) -> None:
    menu.add("metrics", "show.metrics:show_metrics", "print this node's metrics in Prometheus's format")


def _timeline(menu: CommandGroup) -> None:
    verb = menu.add(
        "timeline", "show.timeline:show_timelines", "show the steps and times of the last failovers and moves"
    )
    verb.add_argument(
        "--last",
        type=count,
        default=Default(1),
        metavar="N",
        help="how many (default 1; with --since or --until all)",
    )
    _add_window(verb)


def _add_window(verb: ArgumentParser) -> None:
    """What of the past is wanted."""
    verb.add_argument(
        "--since", type=moment, metavar="TIME", help='2h (ago), 14:30, 2026-12-24 or "2026-12-24 14:30"'
    )
    verb.add_argument("--until", type=moment, metavar="TIME", help="the same")
    verb.add_argument("--of", default="", metavar="NAME", help="a hierarchy, a resource or a node")
    verb.add_argument("--here", action="store_true", help="only what this node noticed")


def _pools(menu: CommandGroup) -> None:
    menu.add("pools", "operate.balancers:show", "show the servers behind each load balancer")


def _classes(menu: CommandGroup) -> None:
    menu.add(
        "classes",
        "operate.balancers:show_classes",
        "show how many requests of each class were answered in time",
    )


def _console(menu: CommandGroup) -> None:
    verb = menu.add(
        "console", "tools.console:show_address", "print an address that signs you in to the console"
    )
    roles = verb.add_mutually_exclusive_group()
    for role, may in (
        ("guest", "read only: nothing can be changed"),
        ("administrator", "also stop services, lose data and change the configuration"),
    ):
        roles.add_argument(f"--{role}", dest="role", action="store_const", const=role, help=f"may {may}")
    verb.set_defaults(role="operator")
    verb.add_argument("--user", metavar="NAME", help="shown on the page and in logs (default: who you are)")
    actions = menu.of(verb, required=False)
    actions.add("passwd", "tools.console:show_password", "make a password's line for [console.user.NAME]")
    serve = actions.add(
        "serve", "tools.console:serve", "run this node's console (what its service unit starts)"
    )
    serve.add_argument(
        "--agent",
        type=Path,
        default=CONSOLE_SOCKET,
        metavar="PATH",
        help=f"the agent's socket for the console (default {CONSOLE_SOCKET})",
    )


VERBS = (
    _status,
    _nodes,
    _explain,
    _is_active,
    _events,
    _report,
    _ready,
    _metrics,
    _timeline,
    _pools,
    _classes,
    _console,
)
