"""Everything a node knows, as plain data.

The whole of it can be written down, copied and compared: the journal begins with it, a replay
resumes from it, a search over small worlds hashes it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from agent.core.authority.state import QuorumLife
from agent.core.effects import Failure, Remedy
from agent.core.enums import Action, Fault, PathState, PeerStanding, Reason, Trust
from agent.core.ids import NEVER, ActionId, HierarchyId, Instant, NodeId, PathId, RequestId, Tag
from agent.core.messages import (
    AskKit,
    CopyReport,
    HierarchyReport,
    Maintenance,
    Reach,
    Register,
    Report,
    VoteRecord,
)
from agent.core.model import Cluster
from agent.core.protocol_version import FIRST, NEWEST


@dataclass
class PathLife:
    """One comm path to one peer."""

    heard_at: Instant
    state: PathState = PathState.DOWN


@dataclass
class PeerLife:
    """One peer."""

    paths: dict[PathId, PathLife]
    standing: PeerStanding = PeerStanding.NEVER_HEARD
    since: Instant = NEVER  # of this standing
    incarnation: int = 0
    met_at: Instant = NEVER  # when that life of its agent was first heard
    report: Report | None = None
    has_alone: tuple[HierarchyReport, ...] = ()  # hierarchies that this node's configuration hasn't got
    lacks: tuple[HierarchyId, ...] = ()  # the other way round
    unlike: tuple[HierarchyId, ...] = ()  # those that its configuration makes something else of
    vocabulary: int = FIRST  # last heard, if only by an earlier life of this agent
    runs_ms: int = 0  # the longest that it may still run something by a grant, by its own word …
    runs_until: Instant = NEVER  # … which holds until then


class Activity(Enum):
    """Whether a resource runs here. UNKNOWN counts as running wherever that is the safe thing to think."""

    UNKNOWN = "unknown"
    ACTIVE = "active"
    INACTIVE = "inactive"


@dataclass
class RunningAction:
    """A kit's action in progress."""

    id: ActionId
    action: Action
    since: Instant
    cancelled: bool = False
    started_before: bool | None = None  # what `ResourceLife.started` was
    outdated: bool = False  # its parameters or limit aren't in force any more


@dataclass(slots=True)
class ResourceLife:
    """One resource on this node."""

    activity: Activity = Activity.UNKNOWN
    running: RunningAction | None = None
    probed: bool = False  # looked at once since the agent started
    failed_why: str = ""  # not empty: it failed here and nothing has fixed it yet
    unknown_why: str = ""  # not empty: the last check couldn't tell
    needs_recovery: bool = False
    check_at: Instant = NEVER  # when the next check is due
    # What rests on it failed then, or it was changed: a check begun since must say how it is.
    doubted_at: Instant | None = None
    retry_at: Instant = NEVER  # an action that nobody answered isn't tried before this
    retries: int = 0
    timeouts: int = 0  # checks out of time in a row
    reassert_at: tuple[Instant, ...] = ()  # when it is to be said once more; the next first
    recoveries: list[Instant] = field(default_factory=list)  # local recoveries within the window
    # May it have been started here since the machine booted? None: by an earlier agent, perhaps. What never
    # was needs no remove, so that a mistake in a new resource can't keep a hierarchy from ending.
    started: bool | None = False
    added: bool = False  # or changed, by a reload, and not seen to work yet
    retiring: bool = False  # a new configuration changes it, or hasn't got it: it goes out of service
    stopped: bool = False  # by an operator, who lets the rest of the hierarchy run

    @property
    def is_out(self) -> bool:
        """Is it to be out of service though its hierarchy isn't?"""
        return self.retiring or self.stopped


class Goal(Enum):
    """What this node wants of a hierarchy here."""

    PROBE = "probe"  # know first
    UP = "up"
    DOWN = "down"


@dataclass
class Trouble:
    """A failure that couldn't be fixed in place."""

    tag: Tag
    why: str
    told: bool = False  # people know that there is nowhere to go
    retry_at: Instant = NEVER
    fault: Fault = Fault.HERE


@dataclass
class Leaving:
    """A running hierarchy is being stopped here: who gets it."""

    successor: NodeId | None = None
    held: bool = False


@dataclass
class Confirming:
    """An operator was asked whether it shall be taken from a lost owner."""

    owner: NodeId
    since: Instant
    answer: bool | None = None


@dataclass
class Trusting:
    """An operator's word that this node's copy of the data may be used; good until then."""

    trust: Trust
    until: Instant


@dataclass
class Candidacy:
    """What speaks for and against this node's taking a hierarchy; begun anew whenever somebody runs it."""

    free_since: Instant | None = None  # since when this node could take it, were it its turn
    wanted_until: Instant | None = None  # an operator wants it here: seek it until then
    trusting: Trusting | None = None
    vouched_off: tuple[NodeId, ...] = ()  # an operator's word that these machines run nothing any more
    vouched_term: int = 0  # of the register when the newest such word was given
    confirming: Confirming | None = None
    waits_for: Reason | None = None  # what keeps this node, whose turn it is, from taking or starting it


@dataclass
class Unremoved:
    """A resource that can't be removed here, not even by force."""

    tag: Tag
    why: str
    since: Instant
    serial: int | None = None  # of the record of it; when that is on disk the node ends itself
    stays: bool = False  # the node isn't reset for it: it is left to an operator


@dataclass
class Past:
    """What may be left of a hierarchy from before, and how sure that is."""

    untried: bool = False  # as far as this node knows, it has never been in service anywhere
    in_part: bool = False  # an earlier agent ran it: a check that fails doesn't prove that nothing is left
    was_up: bool = False  # an agent has brought it up here since the machine booted, or begun to
    unknown: bool = False  # this node's memory is gone: one may have, though nothing tells


@dataclass
class HierarchyLife:
    """One hierarchy on this node."""

    resources: dict[Tag, ResourceLife]
    goal: Goal = Goal.PROBE
    goal_since: Instant = NEVER
    arrived: bool = False  # the goal was reached once
    hands_off: bool = False  # it is in maintenance
    past: Past = field(default_factory=Past)
    unremoved: Unremoved | None = None
    ending: bool = False  # this node was told to end itself for it
    trouble: Trouble | None = None
    tries: int = 0  # local tries with nowhere to go, since the last arrival or hour of calm
    tried_at: Instant = NEVER
    leaving: Leaving | None = None
    begun: Instant = NEVER  # when this node began to look after it
    settled_at: Instant | None = None  # when every peer's word on it was heard, or the grace for that ended
    told_at: Instant = NEVER  # when a peer last told a newer register
    candidacy: Candidacy = field(default_factory=Candidacy)
    better_since: Instant | None = None  # since when a node of higher priority is fit
    reach: Reach | None = None  # as kits here found it last
    outreached: dict[NodeId, Instant] = field(default_factory=dict)  # which fit nodes reach more, since when
    harmless_by: Instant | None = None  # without authority: everything must be down here by then
    replicas: dict[Tag, tuple[NodeId, ...]] = field(default_factory=dict)  # as kits here last said
    awaited: dict[NodeId, Instant] = field(default_factory=dict)  # until when their copies may be not in sync
    copies: dict[Tag, CopyReport] = field(default_factory=dict)  # this node's, as kits here found them last

    @property
    def settled(self) -> bool:
        """Is no peer's word on it waited for?"""
        return self.settled_at is not None

    @property
    def stuck(self) -> bool:
        """Something of it can't be removed here, or not in time."""
        return self.ending or self.unremoved is not None


@dataclass
class Pending:
    """A takeover on its way to the disk."""

    serial: int  # of the first Persist that holds it
    register: Register


@dataclass(frozen=True)
class Former:
    """What was known of a hierarchy when it left the configuration."""

    register: Register
    vote: VoteRecord


@dataclass
class OwnershipLife:
    """Authority in mode `none`."""

    registers: dict[HierarchyId, Register]
    # A file without a hierarchy may be a mistake. When it is back, it is held as it was, no other copies
    # count than did before, and a promise to vote still binds.
    former: dict[HierarchyId, Former] = field(default_factory=dict)
    pending: dict[HierarchyId, Pending] = field(default_factory=dict)
    serial: int = 0  # of the newest Persist
    durable_serial: int = 0  # of the newest Persist that is done
    store_failed: str = ""  # why the newest record isn't on disk
    store_retry_at: Instant = NEVER


@dataclass
class OutsideLife:
    """What is known of `isolation_check`."""

    asked_at: Instant | None = None  # a probe is under way
    answered_at: Instant | None = None
    cut_off: bool = False  # fewer than half answered
    was_cut_off: bool = False  # by the answer before that


@dataclass
class FenceLife:
    """What is known of making one lost peer harmless."""

    under_way: bool = False
    evidence: str = ""  # not empty: it is harmless, and hasn't been heard since
    failed_why: str = ""
    retry_at: Instant = NEVER


@dataclass
class ForwardedCommand:
    """A command handed to a peer; its answer must come by `until`."""

    to: NodeId
    until: Instant


@dataclass
class RemedyLife:
    """For how long this node remembers that it ended itself."""

    remedy: Remedy
    until: Instant
    told: bool = False
    forgiven: bool = False  # an operator fixed it: this node may take the hierarchy from another again


@dataclass(frozen=True)
class AskedKit:
    """What a kit here was asked, and the node whose operator waits for the answer."""

    by: NodeId
    command: AskKit
    user: str = ""  # who it was


@dataclass
class NodeState:
    """All that one node knows."""

    me: NodeId
    cluster: Cluster
    stepped_at: Instant
    peers: dict[NodeId, PeerLife]
    hierarchies: dict[HierarchyId, HierarchyLife]
    ownership: OwnershipLife
    speaks: int = NEWEST  # vocabulary of this agent
    quorum: QuorumLife = field(default_factory=QuorumLife)
    outside: OutsideLife = field(default_factory=OutsideLife)
    fences: dict[NodeId, FenceLife] = field(default_factory=dict)
    failures: list[Failure] = field(default_factory=list)
    remedies: list[RemedyLife] = field(default_factory=list)
    forwarded: dict[RequestId, ForwardedCommand] = field(default_factory=dict)
    asked_kits: dict[RequestId, AskedKit] = field(default_factory=dict)
    next_action: int = 1
    published: Report | None = None
    machine: str = ""  # this one's id
    watchdog_ms: int = 0  # its watchdog can't be told to fire sooner; 0: it has none
    first_instant: Instant = NEVER  # for a guardian that had none at this start: `NodeContext.harmless_by`
    left_alone: tuple[HierarchyId, ...] = ()  # they need no grants: `departure.come_back`
    maintenance: list[Maintenance] = field(default_factory=list)  # the newest word on each thing, over or not
    epoch_ms: int | None = None  # the wall clock's time at the instant 0, as it was last read
    addressed: bool = True  # it has an address of this node's on a comm path
    departing: bool = False  # the machine is about to stop
    stopping: bool = False
    stopped_at: Instant = NEVER  # when it was asked to
    said_goodbye: bool = False
