"""What waits for an operator's word, over HTTP."""

from __future__ import annotations

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import TasksReport, TaskView
from agent.api.routes.core_commands import answer_report
from agent.api.routes.openapi import Operation, Within, console_get, console_post
from agent.api.transport.caller import asker
from agent.api.transport.responses import HttpError, decode, read_body, to_answer, to_json
from agent.services.approvals import Tasks


class TaskAnswer(msgspec.Struct, forbid_unknown_fields=True):
    """The body of an answer."""

    accept: bool


class TaskEndpoints:
    """One method for each route."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks

    def operations(self, within: Within) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        return (
            console_get("/v1/tasks", within(self.all), "questions that wait for an operator", TasksReport),
            console_post("/v1/tasks/{number}", within(self.answer), "answer a task", body=TaskAnswer),
        )

    async def all(self, _request: Request) -> Response:
        """Of every node."""
        tasks, silent = await self._tasks.all()
        views = [TaskView(**msgspec.structs.asdict(task)) for task in tasks]
        return to_json(TasksReport(tasks=views, silent=silent))

    async def answer(self, request: Request) -> Response:
        """Accept or deny one."""
        said = decode(await read_body(request), TaskAnswer, 'send {"accept": true} or {"accept": false}')
        number = request.path_params["number"]
        if not (number.isascii() and number.isdigit() and len(number) == 4):
            raise HttpError(400, f'"{number[:40]}" is not the number of a task', "`kage tasks` shows them")
        return to_answer(
            answer_report(await self._tasks.answer(int(number), accept=said.accept, user=asker()))
        )
