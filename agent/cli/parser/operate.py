"""Verbs that start, stop and move hierarchies."""

from __future__ import annotations

from argparse import ArgumentParser

from agent.cli.parser.builder import (
    CommandGroup,
    add_hierarchy,
    add_hierarchy_or_all,
    add_timeout,
    add_waiting,
)
from agent.cli.parser.values import long_duration_ms, task_number


def _in_service(menu: CommandGroup) -> None:
    verb = menu.add(
        "in-service", "operate.service:bring_in_service", "start a hierarchy, or move it to another node"
    )
    verb.add_argument("--node", metavar="NODE", help="the node that runs it (default: the best one)")
    verb.add_argument(
        "--owner-is-off",
        metavar="NODE",
        help="confirm that NODE, which owns it or waits to be fenced, is off and runs nothing",
    )
    what = "start everything that out-of-service --all stopped, in the order of its dependencies"
    add_hierarchy_or_all(verb, what)
    add_waiting(verb)


def _out_of_service(menu: CommandGroup) -> None:
    verb = menu.add(
        "out-of-service",
        "operate.service:take_out_of_service",
        "stop a hierarchy everywhere, until in-service",
    )
    add_hierarchy_or_all(verb, "stop every pool and hierarchy, in the reverse order of their dependencies")
    add_waiting(verb)


def _stop(menu: CommandGroup) -> None:
    verb = menu.add(
        "stop", "operate.service:stop_alone", "stop one resource; the rest of its hierarchy keeps running"
    )
    verb.add_argument("name", metavar="TAG", help="the resource")
    verb.add_argument("--above", action="store_true", help="stop what depends on it, too")
    add_waiting(verb)


def _start(menu: CommandGroup) -> None:
    verb = menu.add("start", "operate.service:start_alone", "start a resource again that was stopped alone")
    verb.add_argument("name", metavar="TAG", help="the resource; what it depends on starts, too")
    add_waiting(verb)


def _recover(menu: CommandGroup) -> None:
    verb = menu.add(
        "recover", "operate.service:recover", "repair a resource, and clear its hierarchy's failures"
    )
    verb.add_argument("name", metavar="TAG", help="the resource")
    add_waiting(verb)


def _confirm(menu: CommandGroup) -> None:
    verb = menu.add(
        "confirm", "operate.service:confirm", "answer whether to take over a lost node's hierarchy"
    )
    add_hierarchy(verb)
    verb.add_argument("answer", choices=("yes", "no"), help="take it, or leave it to its owner")
    add_waiting(verb)


def _leave(menu: CommandGroup) -> None:
    verb = menu.add(
        "leave", "operate.leave:leave", "hand over everything that runs here, before this machine stops"
    )
    add_timeout(verb, "5min")


def _maintenance(menu: CommandGroup) -> None:
    verb = menu.add(
        "maintenance", "operate.maintenance:begin", "suspend all automatic actions for a hierarchy or a node"
    )
    actions = menu.of(verb)
    begin = actions.add("on", "operate.maintenance:begin", "begin it, or change it")
    end = actions.add("off", "operate.maintenance:end", "end it now")
    for each in (begin, end):
        each.add_argument("name", metavar="NAME", nargs="?", help="a node, a hierarchy, or a resource in it")
    begin.add_argument("--all", action="store_true", help="every hierarchy")
    end.add_argument("--all", action="store_true", help="everything that is in maintenance, nodes included")
    begin.add_argument(
        "--for",
        type=long_duration_ms,
        dest="for_ms",
        metavar="TIME",
        help="it ends automatically after this time (default 4h)",
    )
    begin.add_argument("--why", default="", metavar="TEXT", help="for colleagues")
    begin.add_argument("--stop", action="store_true", help="take the hierarchy out of service meanwhile")
    begin.add_argument("--move", action="store_true", help="move what the node runs to other nodes")
    add_timeout(begin, "60s")


def _drain(menu: CommandGroup) -> None:
    verb = menu.add(
        "drain", "operate.balancers:drain", "send no new clients to a server behind a load balancer"
    )
    verb.add_argument("member", metavar="MEMBER", help="its address, or address and port, as in `kage pools`")
    verb.add_argument(
        "--now", action="store_true", help="also move its present clients to other servers at once"
    )
    verb.add_argument("--end", action="store_true", help="give it requests again")
    verb.add_argument(
        "--for",
        type=long_duration_ms,
        dest="for_ms",
        metavar="TIME",
        help="it ends automatically after this time (default: with --end)",
    )


def _pool(menu: CommandGroup) -> None:
    actions = menu.of(menu.add("pool", "operate.pools:show", "start, stop and change instances of pools"))

    def add(do: str, summary: str) -> ArgumentParser:
        verb = actions.add(do, "operate.pools:order", summary)
        verb.add_argument("name", metavar="NAME", help="of [pool.NAME]")
        verb.set_defaults(do=do, node=None, mode=None, for_ms=None, program="", settle_ms=60_000)
        return verb

    for verb in (
        add("start", "start it on any suitable nodes, or on one node"),
        add("stop", "stop it on all nodes, or on one, until you start it"),
    ):
        verb.add_argument("--node", metavar="NODE", help="one instance alone")
    verb = add("mode", "choose who decides where instances run")
    verb.add_argument("mode", choices=("automatic", "supervised", "manual"), help="from now on")
    verb.add_argument(
        "--for",
        type=long_duration_ms,
        dest="for_ms",
        metavar="TIME",
        help="return to the file's setting after this time (default: when you change it)",
    )
    verb = add("roll", "restart its instances one after the other, such as for an upgrade")
    verb.add_argument(
        "--run",
        dest="program",
        metavar="PROGRAM",
        help="run this on each node while its instance is stopped; if it fails, the change halts",
    )
    verb.add_argument(
        "--settle",
        type=long_duration_ms,
        dest="settle_ms",
        metavar="TIME",
        help="how long each has to be up before the next (default 1min)",
    )
    add("end-roll", "cancel the rolling change; instances stay as they are")


def _rule(menu: CommandGroup) -> None:
    verb = menu.add("rule", "operate.balancers:switch_rule", "switch a rule of the load balancers on or off")
    verb.add_argument("name", metavar="NAME", help="of [rule.NAME]")
    verb.add_argument("state", choices=("on", "off"), help="the rule's new state")
    verb.add_argument(
        "--for",
        type=long_duration_ms,
        dest="for_ms",
        metavar="TIME",
        help="return to the file's setting after this time (default: when you switch it)",
    )


def _tasks(menu: CommandGroup) -> None:
    menu.add("tasks", "operate.tasks:show_tasks", "show what waits for your answer")


def _accept(menu: CommandGroup) -> None:
    _add_number(menu.add("accept", "operate.tasks:accept", "answer a task with yes"))


def _deny(menu: CommandGroup) -> None:
    _add_number(menu.add("deny", "operate.tasks:deny", "answer a task with no"))


def _add_number(verb: ArgumentParser) -> None:
    verb.add_argument("number", type=task_number, metavar="NUMBER", help="as kage tasks shows it")


VERBS = (
    _in_service,
    _out_of_service,
    _stop,
    _start,
    _recover,
    _confirm,
    _leave,
    _maintenance,
    _drain,
    _pool,
    _rule,
    _tasks,
    _accept,
    _deny,
)
