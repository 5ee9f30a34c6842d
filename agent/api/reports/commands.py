"""Report types for the results of operator commands."""

import msgspec


class AnswerReport(msgspec.Struct, frozen=True, kw_only=True):
    """The agent's response to a command: whether it was accepted, and a message for the operator."""

    accepted: bool
    text: str
    # Present only if another node has not responded, and may still execute the command.
    timed_out: bool | msgspec.UnsetType = msgspec.UNSET


class SwitchoverReport(AnswerReport, frozen=True, kw_only=True):
    """The response to a switchover for which the agent chooses the standby."""

    node: str | None = None  # The chosen standby. None if the agent has chosen none.
    is_barred: bool = False  # A switchover that names the first standby would be refused as well.


class ProcessView(msgspec.Struct, frozen=True, kw_only=True):
    """A process on a node. Its arguments are omitted, because they may contain secrets."""

    pid: int
    program: str
    user: str  # The name of a local account, or else the user ID.


class BystandersReport(msgspec.Struct, frozen=True, kw_only=True):
    """The processes outside a hierarchy that use its data, and that its stop will therefore terminate."""

    node: str | None = None  # The owner of the hierarchy.
    processes: list[ProcessView] = []  # It is also empty if the owner cannot be searched.
    text: str = ""  # The warning for the operator, if there are any processes.


class SequenceReport(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a start or stop of all hierarchies and pools."""

    id: str
    finished: bool
    log: list[tuple[bool, str]]  # The messages so far, each preceded by whether it reports a failure.
    running: list[str]  # The hierarchies and pools that are starting or stopping.
    waiting: list[str]  # Those for which no command has been sent.
    held: list[str]  # Those that stay stopped, because an operator has stopped them individually.
    failed: dict[str, str]  # Those that will not reach the requested state, each with the reason.
    timed_out: bool  # Whether any of the failures is a timeout.


class MoveReport(msgspec.Struct, frozen=True, kw_only=True):
    """The response to, and the outcome of, a command such as `kage switchover`, `stop` or `recover`."""

    accepted: bool
    reached: bool | None  # Whether the requested state was reached. None if the command did not wait.
    text: str
    took_ms: int
    rolled_back: bool = False  # Whether a switchover failed, and the previous owner runs the hierarchy again.
    killed: list[str] = []  # The tags of the applications that the command's stops have killed.


class TaskView(msgspec.Struct, frozen=True, kw_only=True):
    """A task that is waiting for an operator to accept or deny it."""

    number: int  # The argument for `kage accept` and `kage deny`.
    node: str  # The node that requests the approval.
    question: str
    default: bool | None = None  # The decision that applies if no operator responds by `default_time`.
    default_time: float | None = None
    confirms: str | None = None  # The name of the hierarchy, if the task comes from `confirm_failover`.


class TasksReport(msgspec.Struct, frozen=True, kw_only=True):
    """The pending approval tasks of all nodes, which `kage tasks` displays."""

    tasks: list[TaskView]
    silent: dict[str, str]  # Nodes whose tasks could not be fetched, each with the reason.


class NotifyTestView(msgspec.Struct, frozen=True, kw_only=True):
    """The result of sending a test notice to one notification destination with `kage notify test`."""

    name: str
    kind: str  # "sns" | "ses" | "smtp" | "webhook" | "script" | "cloudwatch"
    sent: bool
    why: str  # The reason why the notice was not sent.
    took_ms: int


class SupportReport(msgspec.Struct, frozen=True, kw_only=True):
    """A description of the support bundle that `kage support` created."""

    file: str
    bytes: int
    parts: list[str]
    lacks: dict[str, str]  # Parts that could not be collected, each with the reason.


class UpgradeStep(msgspec.Struct, frozen=True, kw_only=True):
    """One node's step in the rolling upgrade that `kage upgrade --plan` describes."""

    node: str
    version: str  # The version that the node currently runs.
    runs: list[str]  # The hierarchies that the node owns.
    commands: list[str]  # The commands to run on the node.
    why_not: str = ""  # The reason why the node is skipped and has no commands.
    build: int = 0  # The build of `version` that the node runs, or 0 if it is unknown.
