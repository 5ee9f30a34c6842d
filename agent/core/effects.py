"""Effects: the requests that the core returns for the runtime to execute, and the data that they carry.

The order of a step's effects is part of the contract. `sort_effects` puts them in this order: persist state,
send messages, act, notify operators. A message or action that depends on a durable record is not issued until
the `Persisted` event for that record has arrived.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from agent.core.enums import Action, Outcome, Reason
from agent.core.ids import ActionId, HierarchyId, Instant, NodeId, RequestId, Tag
from agent.core.messages import ArbiterRecord, Definition, Maintenance, Message, Register, Report, VoteRecord
from agent.core.model import FIRST_VOTERS, Removal, VoterList
from agent.core.phrases import Phrase, Text


@dataclass(frozen=True, kw_only=True)
class Failure:
    """A record that this node failed to run a hierarchy, which keeps the hierarchy away until `until`."""

    hierarchy: HierarchyId
    tag: Tag
    until: Instant
    why: str
    # True if nothing failed: the hierarchy moved to a node that reaches more targets, or an operator moved it
    # to one that reaches fewer
    yielded: bool = False
    responded: bool = False  # whether the resource still responded; see `policy.shared_faults`


@dataclass(frozen=True, kw_only=True)
class SelfFenceRecord:
    """A record that this node self-fenced because it could not stop a resource."""

    hierarchy: HierarchyId
    tag: Tag
    why: str
    # True if the host has rebooted since; otherwise the agent may have died before the reset
    done: bool = False


@dataclass(frozen=True, kw_only=True)
class PeerVersion:
    """The protocol version and lease duration that a peer last announced in its heartbeats."""

    peer: NodeId
    vocabulary: int
    runs_ms: int = 0


@dataclass(frozen=True)
class MaintenanceTimer:
    """This node's timer for one active maintenance record. See `agent.core.policy.maintenance_timers`."""

    key: str
    since: Instant  # when the timer was set or, on disk, written
    ends_at: Instant  # for an estimate, the latest possible end
    until_ms: int  # the end in Unix milliseconds, by this node's wall clock
    measured: bool = False  # False if the end is estimated from the wall clock


@dataclass(frozen=True, kw_only=True)
class KnownDefinition:
    """The last version of a hierarchy that this node's configuration matched. See `policy.definitions`."""

    hierarchy: HierarchyId
    definition: Definition
    objects: tuple[str, ...] | None = None  # their fingerprints; None if this node never had the definition
    uncommitted: bool = False  # True if this node created the version, and a majority may still lack it


@dataclass(frozen=True, kw_only=True)
class DurableState:
    """The part of a node's state that is written to disk and survives a restart of the agent."""

    registers: tuple[Register, ...] = ()
    failures: tuple[Failure, ...] = ()
    # Not known to be fully stopped on this node, regardless of their current owner.
    unfinished: tuple[HierarchyId, ...] = ()
    votes: tuple[VoteRecord, ...] = ()
    remedies: tuple[SelfFenceRecord, ...] = ()  # recent self-fences; they survive the reboot that they cause
    spoken: tuple[PeerVersion, ...] = ()  # the last known protocol version of each peer
    learning: bool = False  # True if earlier votes were lost and not every voter has reported since
    machine: str = ""  # id of the host that wrote this state; "" if an older version wrote it
    added: tuple[Tag, ...] = ()  # resources added to a running hierarchy that have not been seen to work yet
    # Those of `unfinished` that started with the host and not through an agent.
    came_up: tuple[HierarchyId, ...] = ()
    maintenance: tuple[Maintenance, ...] = ()
    stopped: tuple[Tag, ...] = ()  # resources that an operator stopped individually
    # The hierarchies that this node is stopping for an operator, each with the term of that command.
    pending_holds: tuple[tuple[HierarchyId, int], ...] = ()
    left_failed: tuple[Tag, ...] = ()  # failed resources that are only reported, and not restarted
    voter_list: VoterList = FIRST_VOTERS
    forced: tuple[NodeId, ...] = ()  # the entries of `cluster.forced` that the registers already reflect
    removal: Removal | None = None
    maintenance_timers: tuple[MaintenanceTimer, ...] = ()
    definitions: tuple[KnownDefinition, ...] = ()


@dataclass(frozen=True)
class Persist:
    """Request to write `durable` to disk. The result is `Persisted(serial)` or `PersistFailed(serial)`."""

    serial: int
    durable: DurableState


@dataclass(frozen=True)
class Publish:
    """Request to send this report on every comm path now, and with all later heartbeats."""

    report: Report


@dataclass(frozen=True)
class Send:
    """Request to send a message to a peer on the best comm path that is up. It is dropped if none is up."""

    to: NodeId
    message: Message


@dataclass(frozen=True)
class AskArbiter:
    """Request to read or compare-and-swap the arbiter's record. The result is `ArbiterAnswered(request)`."""

    request: int
    hierarchy: HierarchyId
    write: ArbiterRecord | None  # the record to write, or None to read
    expected: str | None  # the version that the write is conditional on; None if no record may exist yet


@dataclass(frozen=True)
class ProbeOutside:
    """Request to count the reachable `isolation_check` addresses. `OutsideProbed` follows within seconds."""


@dataclass(frozen=True)
class SayGoodbye:
    """Request to notify all peers of a clean agent stop, so that they do not take over its services."""


@dataclass(frozen=True)
class StartAction:
    """Request to run a recovery kit's action on a resource.

    `ActionFinished` follows within `limit_ms` plus the time needed to kill the action. Each progress report
    from the kit restarts that timeout, up to a total of `most_ms`.
    """

    id: ActionId
    hierarchy: HierarchyId
    tag: Tag
    action: Action
    limit_ms: int
    most_ms: int = 0  # maximum total time; if it does not exceed `limit_ms`, progress extends nothing
    # Whether this restore follows a move that can be undone; see `policy.rollback`.
    after_optional_move: bool = False


@dataclass(frozen=True)
class ControlKit:
    """Request to pass an operator's command to a kit. Exactly one `KitAnswered` follows within seconds."""

    request: RequestId
    tag: Tag
    verb: str
    arguments: tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class CancelAction:
    """Request to cancel a running action. The action still produces an `ActionFinished` event."""

    id: ActionId


@dataclass(frozen=True)
class Fence:
    """Request to fence another node and obtain evidence of it. The result is `FencingEnded(node)`."""

    node: NodeId


@dataclass(frozen=True)
class FenceMyself:
    """Request to self-fence this node immediately, because its resources cannot be stopped otherwise."""

    reason: str


@dataclass(frozen=True)
class Answer:
    """The response to an operator's command that this node received."""

    request: RequestId
    accepted: bool
    text: str


class Severity(Enum):
    """The severity of a notice."""

    INFO = "info"
    WARNING = "warning"
    ALARM = "alarm"


class Kind(Enum):
    """The type of a notice. The same values appear in `kage events`, in metrics and in the manual."""

    PATH_UP = "path-up"
    PATH_DOWN = "path-down"
    PATH_IMPAIRED = "path-impaired"
    PEER_ALIVE = "peer-alive"
    PEER_LOST = "peer-lost"
    PEER_LEFT = "peer-left"
    OWNERSHIP_SOUGHT = "ownership-sought"
    OWNERSHIP_TAKEN = "ownership-taken"
    OWNERSHIP_RELEASED = "ownership-released"
    OWNERSHIP_LOST = "ownership-lost"
    OWNERSHIP_DENIED = "ownership-denied"
    ARBITER_TROUBLE = "arbiter-trouble"
    ARBITER_MENDED = "arbiter-mended"
    MOVE_BEGUN = "move-begun"
    FAILOVER_BEGUN = "failover-begun"
    ADOPTED = "adopted"
    ACTION_FINISHED = "action-finished"
    RESOURCE_FAILED = "resource-failed"
    RESOURCE_RECOVERED = "resource-recovered"
    RESOURCE_UNKNOWN = "resource-unknown"
    STOP_FORCED = "stop-forced"
    STRAY_RESOURCE = "stray-resource"
    START_DELAYED = "start-delayed"
    IN_SERVICE = "in-service"
    OUT_OF_SERVICE = "out-of-service"
    NOWHERE_TO_GO = "nowhere-to-go"
    FAILURES_CLEARED = "failures-cleared"
    FENCING_MYSELF = "fencing-myself"
    FENCING_PEER = "fencing-peer"
    PEER_FENCED = "peer-fenced"
    FENCING_FAILED = "fencing-failed"
    ISOLATED = "isolated"
    UNGUARDED = "unguarded"
    CONFIRMATION = "confirmation"
    REPLICA_TRUSTED = "replica-trusted"
    REPLICAS_CHANGED = "replicas-changed"
    MEMBER_DOWN = "member-down"
    MEMBER_UP = "member-up"
    POOL_DOWN = "pool-down"
    POOL_UP = "pool-up"
    CLASS_LATE = "class-late"
    CLASS_IN_TIME = "class-in-time"
    MEMBERS_EXCLUDED = "members-excluded"
    CERTIFICATE_REJECTED = "certificate-rejected"
    CERTIFICATE_EXPIRING = "certificate-expiring"
    POOL_CHANGED = "pool-changed"
    POOL_SHORT = "pool-short"
    WORKER_LOST = "worker-lost"
    WORKER_BACK = "worker-back"
    UNWELL = "unwell"
    DUTY_BROKE = "duty-broke"
    DESTINATION_FAILED = "destination-failed"
    DESTINATION_MENDED = "destination-mended"
    STORE_FAILED = "store-failed"
    STORE_MENDED = "store-mended"
    CONFIG_LOADED = "config-loaded"
    CONFIG_REFUSED = "config-refused"
    CONFIG_APART = "config-apart"
    QUORUM_FORCED = "quorum-forced"
    NODE_REMOVED = "node-removed"
    CONFIG_MISSED = "config-missed"
    MAINTENANCE = "maintenance"
    ORDER_WAIT = "order-wait"
    ANNOUNCED = "announced"
    STANDBY_NOT_READY = "standby-not-ready"
    STANDBY_READY = "standby-ready"
    AGENT_STARTED = "agent-started"
    PAUSED = "paused"
    DEPARTING = "departing"
    DRILL = "drill"
    COMMAND = "command"
    OTHER = "other"  # never emitted; replaces a kind that only a newer version knows


@dataclass(frozen=True, kw_only=True)
class Notice:
    """An event for operators, as shown by `kage events` and sent to notification destinations."""

    at: Instant
    kind: Kind
    severity: Severity
    # English text: rendered from `phrase` when logged, or verbatim text from a kit or the system
    text: str = ""
    phrase: Phrase | None = None
    hierarchy: HierarchyId | None = None
    tag: Tag | None = None
    peer: NodeId | None = None
    action: Action | None = None
    took_ms: int | None = None
    outcome: Outcome | None = None  # set if the notice is about an action
    reason: Reason | None = None  # set if the notice is about an ownership decision


@dataclass(frozen=True)
class Notify:
    """Request to log a notice and deliver it to the notification destinations."""

    notice: Notice


def notify(
    at: Instant,
    kind: Kind,
    severity: Severity,
    text: Text,
    *,
    hierarchy: HierarchyId | None = None,
    tag: Tag | None = None,
    peer: NodeId | None = None,
    action: Action | None = None,
    took_ms: int | None = None,
    outcome: Outcome | None = None,
    reason: Reason | None = None,
) -> Notify:
    """Build a `Notify` effect from a translatable message or a verbatim string."""
    return Notify(
        Notice(
            at=at,
            kind=kind,
            severity=severity,
            text=text if isinstance(text, str) else "",
            phrase=None if isinstance(text, str) else text,
            hierarchy=hierarchy,
            tag=tag,
            peer=peer,
            action=action,
            took_ms=took_ms,
            outcome=outcome,
            reason=reason,
        )
    )


Effect = (
    Persist
    | Publish
    | Send
    | AskArbiter
    | ProbeOutside
    | SayGoodbye
    | StartAction
    | ControlKit
    | CancelAction
    | FenceMyself
    | Fence
    | Answer
    | Notify
)

_RANK: dict[type, int] = {
    Persist: 0,
    Publish: 1,
    Send: 1,
    AskArbiter: 1,
    ProbeOutside: 1,
    SayGoodbye: 1,
    FenceMyself: 2,
    Fence: 2,
    CancelAction: 3,
    StartAction: 4,
    ControlKit: 4,
    Answer: 5,
    Notify: 6,
}


def sort_effects(effects: Iterable[Effect]) -> list[Effect]:
    """Sort effects into execution order: persist, send, fence, cancel, start, respond, notify.

    The sort is stable, so effects of equal rank stay in the order in which they were decided.
    """
    return sorted(effects, key=lambda effect: _RANK[type(effect)])
