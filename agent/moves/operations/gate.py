"""Refuses the commands, configuration changes and starts that conflict with a guided operation.

Invariants:
- While an operation runs, only its own requests move, start, stop or redefine its hierarchy.
- An interrupted operation excludes only what would separate the service from data that is on its way.
- A failover or a shutdown never waits for a record. Whatever its cause, no start reaches a withheld resource,
  a filesystem that is being replaced, or a confined resource on another node.
- Until the stored records have been read, every start waits, and no stop does.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from agent.api.reports.operation_record import ADD_DIRECTORY, REQUESTER, UNPROTECT, OperationRecord
from agent.api.reports.readiness_checks import CheckId
from agent.config.definition import read_definition
from agent.config.model import Config
from agent.core.effects import Answer
from agent.core.enums import PeerStanding
from agent.core.ids import HierarchyId, NodeId, RequestId, Tag
from agent.core.messages import (
    AskKit,
    BringInService,
    Command,
    Maintain,
    Restart,
    TakeOutOfService,
    TrustReplica,
)
from agent.core.resources.manual_stop import START, STOP
from agent.moves.operations.records import OperationRecords
from agent.moves.stop_obstacles import Obstacle
from agent.readiness.records import Shortfall
from agent.runtime.view import ClusterView

RECHECK_TIMEOUT_S = 2.0
_ERASING_VERBS = frozenset({"create", "convert"})  # The subcommands that replace the content of a mirror.


class OperationGate:
    """The rules that this node applies to the open records."""

    def __init__(
        self, records: OperationRecords, cluster: ClusterView, get_config: Callable[[], Config]
    ) -> None:
        self.records = records
        self._cluster = cluster
        self._get_config = get_config

    async def submit(self, command: Command, execute: Callable[[Command], Awaitable[Answer]]) -> Answer:
        """Execute `command`, unless it conflicts with an operation."""
        if isinstance(command, BringInService):
            await self.records.load()
        elif _discards_data(command) and (reason := await self._await_records()):
            return Answer(RequestId(""), accepted=False, text=reason)
        if isinstance(command, BringInService) and command.node is None:
            for pinned in filter(self._is_stopped_with_local_data, self._list_foreign(command.hierarchy)):
                command = replace(command, node=NodeId(pinned.node))
        if self._find_conflict(command):
            await self.records.synchronize(RECHECK_TIMEOUT_S)  # The operation may just have died.
            if record := self._find_conflict(command):
                return Answer(RequestId(""), accepted=False, text=record.refusal)
        answer = await execute(command)
        if answer.accepted and isinstance(command, BringInService):
            # A start is the way back from an interrupted `kage unprotect`.
            others = self._list_foreign(command.hierarchy)
            await self.records.abandon(
                other for other in others if (other.kind, other.state) == (UNPROTECT, "interrupted")
            )
        return answer

    def check_move(self, name: str) -> str:
        """Return the reason why a hierarchy must stay where it is, or ""."""
        return next((record.refusal for record in self._list_foreign(name) if self._forbids_move(record)), "")

    def check_departure(self, node: str) -> str:
        """Return the reason why an operation needs `node`, even if its hierarchy would not move, or ""."""
        records = (record for record in self._list_foreign() if record.node == node)
        return next((record.refusal for record in records if self._forbids_move(record)), "")

    def list_obstacles(self, names: Sequence[str]) -> list[Obstacle]:
        """Return the operations on the hierarchies as obstacles, which postpone the core's planned moves."""
        return [
            Obstacle(
                name, record.problem, record.remedy, certain=self._forbids_move(record), is_operation=True
            )
            for name in names
            for record in self._list_foreign(name)
        ]

    def check_start(self, tag: Tag) -> str:
        """Return the reason why a resource could start on incomplete data, or ""."""
        if reason := self.records.describe_unread():
            return f"the start waits, because {reason}"
        for record in self.records.list_open():
            lacks_data = self.records.lacks_data(record)
            if tag not in record.list_barred(self.records.me, lacks_data=lacks_data):
                continue
            if tag in record.withheld and lacks_data:
                return record.refusal
            if record.reformat and tag in record.reformat.blocked:
                return f"a restore of the data is replacing the filesystem: {record.refusal}"
            return f"only {record.node} has all of its data, because {record.refusal}"
        return ""

    async def check_unread(self) -> list[Shortfall]:
        """Wait briefly for the stored records, and return a problem if every start would still wait."""
        await self.records.load()
        if reason := self.records.describe_unread():
            return [Shortfall("operations", reason, "check that disk", check=CheckId.CANNOT_START.value)]
        return []

    async def check_change(self, config: Config) -> str:
        """Return the reason why `config` must not be proposed now, or ""."""
        if reason := await self._await_records():
            return reason
        if self.records.is_abandoned(REQUESTER.get()):
            return "the operation has been abandoned"
        for record in self._list_foreign():
            old = await asyncio.to_thread(read_definition, self._get_config().text, record.hierarchy)
            new = await asyncio.to_thread(read_definition, config.text, record.hierarchy)
            if record.state == "running" and old != new:
                return record.refusal
            # After an interruption, the operator may have to repair a setting or to remove a lost node.
            if record.is_pinned and old.resources.keys() != new.resources.keys():
                return record.refusal
        return ""

    async def _await_records(self) -> str:
        """Wait briefly for the stored records, and return a refusal if they are still unknown, or ""."""
        await self.records.load()
        reason = self.records.describe_unread()
        return reason and f"{reason}: repeat the command later, or on another node"

    def _list_foreign(self, name: str | None = None) -> list[OperationRecord]:
        return [record for record in self.records.list_open(name) if record.id != REQUESTER.get()]

    def _find_conflict(self, command: Command) -> OperationRecord | None:
        name = command.word.hierarchy if isinstance(command, Maintain) else command.hierarchy
        records = self._list_foreign(name) if name else []
        return next((record for record in records if self._conflicts(record, command)), None)

    def _conflicts(self, record: OperationRecord, command: Command) -> bool:
        is_running = record.state == "running"
        match command:
            case Maintain(word=maintenance):
                return self.records.lacks_data(record) or (
                    is_running and (maintenance.stops or record.kind == ADD_DIRECTORY)
                )
            case BringInService(node=node) if not is_running and node in {None, record.node}:
                return self.records.lacks_data(record)
            case BringInService() if self._is_stopped_with_local_data(record):
                return True
            case Restart() if not is_running and record.kind == ADD_DIRECTORY and not record.withheld:
                return False  # The cluster still runs the units, and they have all of their data here.
            case BringInService() | Restart() | TrustReplica():
                return self._forbids_move(record)
            case AskKit(verb=verb) if verb in _ERASING_VERBS:
                return is_running or record.is_pinned
            case AskKit(verb=verb) if verb in {START, STOP}:
                return is_running or (verb == START and self.records.lacks_data(record))
            case _:
                return is_running and isinstance(command, TakeOutOfService)

    def _is_stopped_with_local_data(self, record: OperationRecord) -> bool:
        """Return whether a start on another node would leave a directory behind on a reachable one."""
        register = self._cluster.register(HierarchyId(record.hierarchy))
        return (
            record.kind == ADD_DIRECTORY
            and record.is_pinned
            and register is not None
            and register.owner is None
            # An outdated replica can be resynchronized only while another node has the hierarchy.
            and (record.node in register.in_sync or not register.in_sync)
            and self._cluster.peer_status(NodeId(record.node)) in {None, PeerStanding.ALIVE}
        )

    def _forbids_move(self, record: OperationRecord) -> bool:
        if self.records.lacks_data(record):
            return True
        owner = self._cluster.owner_of(HierarchyId(record.hierarchy))
        if owner is not None and self._cluster.peer_status(owner) not in {None, PeerStanding.ALIVE}:
            return False  # The operator completes a failover.
        return record.state == "running" or (record.is_pinned and owner == record.node)


def _discards_data(command: Command) -> bool:
    return isinstance(command, TrustReplica) or (
        isinstance(command, AskKit) and command.verb in _ERASING_VERBS
    )
