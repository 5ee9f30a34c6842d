"""What can happen to a node. Each event carries the instant it happened at."""

from __future__ import annotations

from dataclasses import dataclass

from agent.core.enums import ArbiterOutcome, Fault, Outcome
from agent.core.ids import ActionId, HierarchyId, Instant, NodeId, PathId, RequestId, Tag
from agent.core.messages import ArbiterRecord, Command, CopyReport, Message, Reach, Register, Report
from agent.core.model import Cluster
from agent.core.protocol_version import FIRST


@dataclass(frozen=True)
class HeartbeatHeard:
    """An authentic heartbeat came in on one comm path."""

    at: Instant
    peer: NodeId
    path: PathId
    incarnation: int  # of the peer's agent; another one is another life
    answers: Instant | None  # when I sent the recent heartbeat that it echoes; None: it proves no life
    revision: int | None = None  # of the peer's report when it was sent
    vocabulary: int = FIRST  # that its agent speaks
    runs_ms: int = 0  # `Cluster.runs_ms` of the sender; 0: it doesn't say


@dataclass(frozen=True)
class ReportHeard:
    """A peer's newest report."""

    at: Instant
    peer: NodeId
    incarnation: int
    report: Report


@dataclass(frozen=True)
class PeerLeft:
    """A peer said goodbye: its agent ends cleanly; what it runs may go on running."""

    at: Instant
    peer: NodeId
    incarnation: int


@dataclass(frozen=True)
class MessageHeard:
    """A peer's message."""

    at: Instant
    peer: NodeId
    message: Message


@dataclass(frozen=True)
class ActionFinished:
    """An action this node started has ended; nothing of it is left running."""

    at: Instant
    action: ActionId
    outcome: Outcome
    detail: str = ""  # of a failure: the reason and the tail of the output
    fault: Fault = Fault.HERE
    more: bool = False  # another one's end is told next, and no deadline has passed: decide after the last


@dataclass(frozen=True)
class Persisted:
    """The durable state of that serial is on disk."""

    at: Instant
    serial: int


@dataclass(frozen=True)
class PersistFailed:
    """It is not on disk, and won't be."""

    at: Instant
    serial: int
    why: str


@dataclass(frozen=True)
class CommandGiven:
    """An operator's command reached this node."""

    at: Instant
    request: RequestId
    command: Command
    user: str = ""  # who gave it, for people


@dataclass(frozen=True)
class ArbiterAnswered:
    """The arbiter answered, or didn't in time."""

    at: Instant
    request: int
    outcome: ArbiterOutcome
    record: ArbiterRecord | None = None  # as it is now
    version: str | None = None
    why: str = ""


@dataclass(frozen=True)
class Addressed:
    """Whether this machine has an address of this node's on a comm path. A copy of a node hasn't."""

    at: Instant
    own: bool


@dataclass(frozen=True)
class LifelineReady:
    """What ends this node if its agent can't is ready; said once, when the agent starts."""

    at: Instant
    is_counting: bool  # there is a watchdog, or the guardian may have an instant of an earlier life's
    left_running: tuple[Register, ...] = ()  # as an earlier life has noted it: `departure.left_running`
    watchdog_ms: int = 0  # the watchdog can't be told to fire sooner; 0: there is none


@dataclass(frozen=True)
class OutsideProbed:
    """So many of the addresses of `isolation_check` answered."""

    at: Instant
    reached: int
    asked: int


@dataclass(frozen=True)
class FencingEnded:
    """A fence ended: with evidence that the node is harmless, or without."""

    at: Instant
    node: NodeId
    fenced: bool
    text: str  # the evidence, or why there is none


@dataclass(frozen=True)
class KitAnswered:
    """What a kit said to what an operator asked of it."""

    at: Instant
    request: RequestId
    accepted: bool
    text: str


@dataclass(frozen=True)
class ReplicasChanged:
    """Exactly these nodes' copies of one resource's data hold every acknowledged write, says its kit here."""

    at: Instant
    hierarchy: HierarchyId
    tag: Tag
    in_sync: tuple[NodeId, ...]


@dataclass(frozen=True)
class CopyFound:
    """What this node's disk holds of one resource's data, says its kit here."""

    at: Instant
    hierarchy: HierarchyId
    copy: CopyReport


@dataclass(frozen=True)
class ReachFound:
    """How many of a hierarchy's targets this node reaches, say its kits here; None: nobody can tell."""

    at: Instant
    hierarchy: HierarchyId
    reach: Reach | None


@dataclass(frozen=True)
class Suspected:
    """Something suggests that a resource has failed, such as the end of its process: a check can tell."""

    at: Instant
    tag: Tag


@dataclass(frozen=True)
class Retiring:
    """A new configuration will change these resources, or hasn't got them: take out just them, if they run.

    What rests on one of them is among them. (): none will change; what was taken out comes back.
    """

    at: Instant
    tags: tuple[Tag, ...]


@dataclass(frozen=True)
class BeginningAnew:
    """What this node has in service of a hierarchy shall stop, and start here again."""

    at: Instant
    hierarchy: HierarchyId
    why: str


@dataclass(frozen=True)
class ConfigLoaded:
    """A checked configuration replaces the one before; nodes and paths are the same."""

    at: Instant
    cluster: Cluster
    changed: tuple[Tag, ...] = ()  # resources that are others from now on; none of them runs here
    grown: tuple[Tag, ...] = ()  # they go on, and touch more than before: what is new is restored, too
    altered: tuple[Tag, ...] = ()  # with other parameters or limits: what was found by the old ones is void


@dataclass(frozen=True)
class PeerApart:
    """A peer's configuration stays another one; said again when what follows from it changes."""

    at: Instant
    peer: NodeId
    unlike: tuple[HierarchyId, ...]  # what this node would start as something else; (): nothing


@dataclass(frozen=True)
class ClockRead:
    """What the wall clock shows, once an agent has started and whenever somebody has set it."""

    at: Instant
    unix_ms: int


@dataclass(frozen=True)
class Tick:
    """Time has passed. Comes after each heartbeat interval in which nothing else happened."""

    at: Instant


@dataclass(frozen=True)
class Departing:
    """The machine is about to stop, and its agent with it: what runs here has to end first."""

    at: Instant


@dataclass(frozen=True)
class Stopping:
    """This agent was asked to end. Applications go on running."""

    at: Instant


Event = (
    HeartbeatHeard
    | ReportHeard
    | PeerLeft
    | MessageHeard
    | ActionFinished
    | Persisted
    | PersistFailed
    | CommandGiven
    | ArbiterAnswered
    | Addressed
    | LifelineReady
    | OutsideProbed
    | FencingEnded
    | KitAnswered
    | ReplicasChanged
    | CopyFound
    | ReachFound
    | Suspected
    | Retiring
    | BeginningAnew
    | ConfigLoaded
    | PeerApart
    | ClockRead
    | Tick
    | Departing
    | Stopping
)
