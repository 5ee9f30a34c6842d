"""`kage tasks`, `kage accept` and `kage deny`: list and decide the actions that await operator approval."""

import time
from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.reports import TaskView
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line, print_response


def show_tasks(options: Namespace) -> int:
    """Run `kage tasks`: list the pending approvals of all nodes."""
    report = AgentClient(options.socket).tasks()
    if options.json:
        print_json(report)
        return exits.OK
    for task in report.tasks:
        print_line(f"{task.number}  {task.question}{_describe_default(task)}")
    if report.tasks:
        print_line("To decide, run: kage accept NUMBER, or kage deny NUMBER")
    elif not report.silent:
        print_line("No approvals are pending.")
    for node, reason in report.silent.items():
        print_error(f"cannot list the pending approvals of {node}: {reason}")
    return exits.OK


def accept(options: Namespace) -> int:
    """Run `kage accept`: approve the pending action with the given number."""
    return _decide(options, accept=True)


def deny(options: Namespace) -> int:
    """Run `kage deny`: reject the pending action with the given number."""
    return _decide(options, accept=False)


def _decide(options: Namespace, *, accept: bool) -> int:
    response = AgentClient(options.socket).answer_task(options.number, accept=accept)
    return print_response(response, "`kage tasks` lists the pending approvals", json=options.json)


def _describe_default(task: TaskView) -> str:
    if task.default_time is None:
        return ""
    deadline = time.strftime("%H:%M:%S", time.localtime(task.default_time))
    return f" If unanswered by {deadline}, the answer defaults to {'yes' if task.default else 'no'}."
