"""`kage plan` and `kage drill`: what would happen, and whether it does."""

from __future__ import annotations

from agent.cli.parser.builder import CommandGroup, add_file, add_package, add_timeout
from agent.cli.parser.values import host_port


def _plan(menu: CommandGroup) -> None:
    summary = "show what would happen, step by step, and change nothing"
    events = menu.of(menu.add("plan", "operate.plan:show_plan", summary))
    for name, metavar, what in (
        ("node-lost", "NODE", "a machine loses its power"),
        ("path-lost", "PATH", "a comm path fails between all nodes"),
        ("resource-failed", "TAG", "a resource fails, and can't be repaired where it runs"),
        ("in-service", "NAME", "a hierarchy is started, or moved to another node"),
        ("leave", "NODE", "a machine is shut down"),
    ):
        event = events.add(name, "operate.plan:show_plan", what)
        event.set_defaults(event=name, node=None)
        event.add_argument("name", metavar=metavar, help="as kage status and kage nodes show it")
        if name == "in-service":
            event.add_argument("--node", metavar="NODE", help="the node that runs it (default: the best one)")
    upgrade = events.add(
        "upgrade", "operate.plan:show_plan", "every node gets a new package, one after the other"
    )
    upgrade.set_defaults(event="upgrade", node=None)
    add_package(upgrade, "name")
    config = menu.of(
        events.add("config", "operate.plan:show_config_plan", "every node gets another configuration")
    )
    add_file(
        config.add("apply", "operate.plan:show_config_plan", "a new file is applied by kage config apply")
    )


def _drill(menu: CommandGroup) -> None:
    summary = "do for real what kage plan shows, measure it, and undo it"
    events = menu.of(menu.add("drill", "operate.drill:drill", summary))
    for name, metavar, what in (
        ("node-lost", "NODE", "reset the machine of another node"),
        ("path-lost", "PATH", "make all nodes treat a comm path as down for some seconds"),
        ("resource-failed", "TAG", "treat a resource as failed on the node that runs it"),
        ("in-service", "NAME", "move a hierarchy to another node"),
        ("leave", "NODE", "make another node hand over everything it runs, as at a shutdown"),
    ):
        event = events.add(name, "operate.drill:drill", what)
        event.set_defaults(event=name, node=None)
        event.add_argument("name", metavar=metavar, help="as kage status and kage nodes show it")
        if name == "in-service":
            event.add_argument(
                "--node", metavar="NODE", help="the node that runs it then (default: the best standby)"
            )
        event.add_argument("--yes", action="store_true", help="begin without asking")
        event.add_argument("--back", action="store_true", help="then move everything back")
        event.add_argument(
            "--client",
            type=host_port,
            metavar="HOST:PORT",
            help="measure the outage as a client that connects there all the time",
        )
        add_timeout(event, "5min")
    events.add(
        "reports", "operate.drill:show_reports", "list the newest drills of all nodes, and their pictures"
    )


VERBS = (_plan, _drill)
