"""HTTP endpoints for tasks that are waiting for an operator's approval."""

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import TasksReport, TaskView
from agent.api.transport.caller import current_caller
from agent.api.transport.responses import HttpError, command_response, decode, read_body, to_json
from agent.runtime.approvals import Approvals
from agent.server.backend.core_commands import answer_report
from agent.server.openapi import Operation, TimeoutWrapper, console_get, console_post


class TaskAnswer(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to accept or deny a pending approval task."""

    accept: bool


class TaskEndpoints:
    """Request handlers for pending approval tasks (`/v1/tasks`)."""

    def __init__(self, tasks: Approvals) -> None:
        self._tasks = tasks

    def operations(self, with_timeout: TimeoutWrapper) -> tuple[Operation, ...]:
        """Return the API operations for approval tasks."""
        return (
            console_get(
                "/v1/tasks",
                with_timeout(self.list_tasks),
                "List the tasks that are waiting for an operator's approval",
                TasksReport,
            ),
            console_post(
                "/v1/tasks/{number}", with_timeout(self.decide_task), "Accept or deny a task", body=TaskAnswer
            ),
        )

    async def list_tasks(self, _request: Request) -> Response:
        """Respond with the pending approval tasks of all nodes."""
        tasks, unreachable = await self._tasks.collect()
        views = [TaskView(**msgspec.structs.asdict(task)) for task in tasks]
        return to_json(TasksReport(tasks=views, silent=unreachable))

    async def decide_task(self, request: Request) -> Response:
        """Accept or deny the approval task whose number is in the request path."""
        body = decode(await read_body(request), TaskAnswer, 'send {"accept": true} or {"accept": false}')
        number = request.path_params["number"]
        if not (number.isascii() and number.isdigit() and len(number) == 4):
            raise HttpError(
                400, f'"{number[:40]}" is not a valid task number', "run `kage tasks` to list the tasks"
            )
        return command_response(
            answer_report(await self._tasks.answer(int(number), accept=body.accept, user=current_caller()))
        )
