"""`kage tasks`, `accept` and `deny`: what waits for an operator's word."""

from __future__ import annotations

import time
from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.reports import TaskView
from agent.cli import exits
from agent.cli.ui.terminal import complain, print_json, say, tell_answer


def show_tasks(options: Namespace) -> int:
    """Those of every node."""
    report = AgentClient(options.socket).tasks()
    if options.json:
        print_json(report)
        return exits.OK
    for task in report.tasks:
        say(f"{task.number}  {task.question}{_default(task)}")
    if report.tasks:
        say("answer with: kage accept NUMBER, or kage deny NUMBER")
    elif not report.silent:
        say("nothing waits for an answer")
    for node, why in report.silent.items():
        complain(f"{node} may ask more: {why}")
    return exits.OK


def accept(options: Namespace) -> int:
    """Yes."""
    return _answer(options, accept=True)


def deny(options: Namespace) -> int:
    """No."""
    return _answer(options, accept=False)


def _answer(options: Namespace, *, accept: bool) -> int:
    answer = AgentClient(options.socket).answer_task(options.number, accept=accept)
    return tell_answer(answer, "`kage tasks` shows what is open", json=options.json)


def _default(task: TaskView) -> str:
    if task.default_time is None:
        return ""
    by = time.strftime("%H:%M:%S", time.localtime(task.default_time))
    return f" Without an answer: {'yes' if task.default else 'no'}, at {by}"
