"""Parsers of `kage plan`, which simulates a failure or an operation, and `kage drill`, which performs it."""

from agent.cli.parser.builder import (
    CommandGroup,
    add_data_overrides,
    add_extensible_timeout,
    add_file,
    add_force_move,
    add_force_quorum,
    add_package,
)
from agent.cli.parser.values import host_port

_EVENTS = {"switchover": "in-service", "start": "in-service"}  # The API's name of an event, if it differs.


def _plan(commands: CommandGroup) -> None:
    summary = "simulate a failure or an operation, and show the predicted steps without changing anything"
    events = commands.add_actions(commands.add("plan", "operate.plan:show_plan", summary))
    for name, metavar, event_help in (
        ("node-lost", "NODE", "simulate a power loss on a node"),
        ("path-lost", "PATH", "simulate the failure of a comm path between all nodes"),
        ("resource-failed", "TAG", "simulate a resource failure that local recovery cannot fix"),
        ("switchover", "NAME", "simulate switching a hierarchy over to a standby"),
        ("start", "NAME", "simulate starting a hierarchy"),
        ("in-service", "NAME", "simulate starting a hierarchy, or switching it over to another node"),
        ("leave", "NODE", "simulate a clean shutdown of a node"),
    ):
        alias_of = "`kage plan start` and `kage plan switchover`" if name == "in-service" else ""
        handler = "show_switchover_plan" if name == "switchover" else "show_plan"
        event = events.add(name, f"operate.plan:{handler}", event_help, alias_of=alias_of)
        event.set_defaults(event=_EVENTS.get(name, name), node=None)
        event.add_argument(
            "name",
            metavar=metavar,
            help=(
                "the name of the node, comm path, resource or hierarchy to simulate the "
                "event on, as shown by `kage status` or `kage node list`"
            ),
        )
        if metavar == "NAME":
            event.add_argument(
                "--node",
                metavar="NODE",
                help="the node to run the hierarchy on (default: the best eligible node)",
            )
    upgrade = events.add(
        "upgrade", "operate.plan:show_plan", "simulate a rolling upgrade of all nodes to a new package"
    )
    upgrade.set_defaults(event="upgrade", node=None)
    add_package(upgrade, "name")
    config = commands.add_actions(
        events.add("config", "operate.plan:show_config_plan", "simulate a cluster-wide configuration change")
    )
    apply = config.add(
        "apply",
        "operate.plan:show_config_plan",
        "simulate applying a new configuration file with `kage config apply`",
    )
    add_file(apply)
    add_data_overrides(apply)


def _drill(commands: CommandGroup) -> None:
    summary = (
        "trigger a real failure or switchover on the live cluster, measure the outage, and undo the fault"
    )
    events = commands.add_actions(commands.add("drill", "operate.drill:drill", summary))
    for name, metavar, event_help in (
        ("node-lost", "NODE", "hard-reset another node to test failover"),
        ("path-lost", "PATH", "make all nodes treat a comm path as down for a few seconds"),
        ("resource-failed", "TAG", "make a resource report a failure on the node that runs it"),
        ("switchover", "NAME", "switch a hierarchy over to another node"),
        ("in-service", "NAME", "switch a hierarchy over to another node"),
        ("leave", "NODE", "make another node hand over everything that it runs, as in a clean shutdown"),
    ):
        alias_of = "`kage drill switchover`" if name == "in-service" else ""
        event = events.add(name, "operate.drill:drill", event_help, alias_of=alias_of)
        event.set_defaults(event=_EVENTS.get(name, name), node=None)
        event.add_argument(
            "name",
            metavar=metavar,
            help=(
                "the name of the node, comm path, resource or hierarchy to run the drill "
                "on, as shown by `kage status` or `kage node list`"
            ),
        )
        if metavar == "NAME":
            event.add_argument(
                "--node",
                metavar="NODE",
                help="the node to switch the hierarchy over to (default: the best standby)",
            )
        event.add_argument(
            "--yes", action="store_true", help="start the drill without asking for confirmation"
        )
        event.set_defaults(force=False)
        if name in {"node-lost", "leave"}:
            add_force_quorum(event, moves=True)
        elif name != "path-lost":
            add_force_move(event)
        event.add_argument(
            "--skip-in-maintenance",
            action="store_true",
            help="exit with code 0 instead of 1 if maintenance prevents the drill",
        )
        event.add_argument(
            "--back",
            action="store_true",
            help="move the hierarchies back to their original nodes after the drill",
        )
        event.add_argument(
            "--client",
            type=host_port,
            metavar="HOST:PORT",
            help="measure the outage that clients see by connecting to this address repeatedly",
        )
        add_extensible_timeout(event, "5min")
    events.add(
        "reports",
        "operate.drill:show_reports",
        "list the most recent drill reports of all nodes, and their timeline images",
    )


SUBCOMMANDS = (_plan, _drill)
