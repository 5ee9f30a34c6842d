"""HTTP endpoints for the records of guided operations. The console's socket does not offer them."""

from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import AnswerReport
from agent.api.reports.operation_record import PROTECT, OperationRecord
from agent.api.transport.caller import current_caller
from agent.api.transport.responses import command_response, decode, read_body, to_json
from agent.core.effects import Severity
from agent.core.text.phrases import message
from agent.moves.operations.gate import RECHECK_TIMEOUT_S
from agent.server.backend.core_commands import CoreCommands
from agent.server.openapi import Operation, post


class RecordEndpoints:
    """Request handlers for `/v1/operations`."""

    def __init__(self, core: CoreCommands) -> None:
        self._core = core

    def operations(self) -> tuple[Operation, ...]:
        """Return the API operations for the records."""
        return (
            Operation(
                "/v1/operations",
                self.list_open,
                "List the unfinished guided operations",
                list[OperationRecord],
            ),
            post(
                "/v1/operations/record",
                self.put,
                "Begin, update or end a guided operation",
                body=OperationRecord,
            ),
            post(
                "/v1/operations/{name}/abandon",
                self.abandon,
                "Abandon the interrupted operation on a hierarchy",
            ),
        )

    async def list_open(self, _request: Request) -> Response:
        """Respond with the open records, after their nodes have checked which commands still run."""
        await self._core.records.synchronize(RECHECK_TIMEOUT_S)
        return to_json(self._core.records.list_open())

    async def put(self, request: Request) -> Response:
        """Store the record of a command that runs on this node."""
        record = decode(await read_body(request), OperationRecord, "send the record of an operation")
        if record.restored:
            self._core.log_restore(
                message("data-restored", name=record.hierarchy, item=record.restored, user=record.user)
            )
        refusal = await self._core.records.put(record)
        return command_response(AnswerReport(accepted=not refusal, text=refusal or "recorded"))

    async def abandon(self, request: Request) -> Response:
        """End the record of an operation that no longer runs, or whose node is unreachable."""
        name = request.path_params["name"]
        await self._core.records.synchronize(RECHECK_TIMEOUT_S)
        found = self._core.records.list_open(name)
        if running := [record for record in found if record.state == "running"]:
            return command_response(AnswerReport(accepted=False, text=running[0].refusal))
        await self._core.records.abandon(found)
        text = f"{name} has no unfinished operation"
        for record in found:
            notice = message(
                "operation-abandoned",
                command=record.command,
                node=record.node,
                user=current_caller() or "root",
            )
            self._core.log(Severity.WARNING, notice)
            text = f"abandoned `{record.command}` of {record.node}. No data was moved or deleted"
            if self._core.records.lacks_data(record):
                text += (
                    ". The directories that it was adding may be empty or missing on every node, so restore "
                    f"them before you run `kage maintenance off {name}` and start the stopped units"
                )
            if record.reformat and record.reformat.undo:
                text += (
                    f". The filesystems may have been erased, and the backup {record.reformat.undo} has "
                    "their former content"
                )
            if record.is_confining:
                text += f". The units can now start without the directories that only {record.node} has"
            if record.is_pinned and (record.kind == PROTECT or record.withheld):
                text += (
                    f". If {record.node} returns, run `{record.abandon_command}` there too, which puts its "
                    "files back in place"
                )
        return command_response(AnswerReport(accepted=True, text=text))
