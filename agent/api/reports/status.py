"""What is so: nodes, hierarchies and resources, who may run them, and who could."""

from __future__ import annotations

import msgspec

from agent.api.reports.commands import TaskView
from agent.pools.reports import PoolShown

Values = dict[str, str | list[str]]  # of a text, by their names in it


class PathView(msgspec.Struct, frozen=True, kw_only=True):
    """One comm path from this node to one peer."""

    name: str
    priority: int
    state: str  # "up" | "down"
    local: str  # address
    remote: str
    rtt_ms: float | None  # of the newest answered heartbeat
    loss_percent: float | None  # of the last hundred heartbeats


class MaintenanceView(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's word that nothing is done by itself about a hierarchy, or with a node."""

    until_time: float
    since_time: float
    why: str = ""
    stops: bool = False  # the hierarchy is out of service meanwhile
    moves: bool = False  # what the node runs goes to others
    unheard: list[str] = msgspec.field(default_factory=list)  # nodes that are alive and don't know of it yet


class NodeView(msgspec.Struct, frozen=True, kw_only=True):
    """One node as the answering node sees it."""

    name: str
    standing: str  # "self" | "alive" | "lost" | "left" | "never-heard"
    comm: str  # the two icons' worth: "up" | "warning" (some paths, or only one configured) | "dead"
    witness: bool = False  # votes and runs nothing
    paths: list[PathView] = msgspec.field(default_factory=list)
    config_digest: str = ""
    version: str = ""
    keys: list[str] = msgspec.field(default_factory=list)  # ids of the cluster keys it holds; the first seals
    maintenance: MaintenanceView | None = None  # None: it isn't in any
    heard_time: float | None = None  # of one that is lost or has left: when it was heard last
    lacks_arbiter: bool = False  # it has said that it can't have the arbiter's vote


class ResourceOnNode(msgspec.Struct, frozen=True, kw_only=True):
    """One resource on one node."""

    state: str  # "ISP" | "ISU" | "OSU" | "OSF" | "unknown"
    action: str | None = None  # in progress: "restore", "remove", …
    why: str = ""
    progress: str = ""  # how far the action is; known on its node alone


class ResourceView(msgspec.Struct, frozen=True, kw_only=True):
    """One resource of a hierarchy."""

    tag: str
    kit: str
    depends_on: list[str]
    nodes: dict[str, ResourceOnNode]
    replicated: bool = False  # each node has a copy of its data: see agent.api.reports.mirrors


class WaitView(msgspec.Struct, frozen=True, kw_only=True):
    """What keeps a node, whose turn it is, from taking a hierarchy over or from starting it."""

    reason: str  # "isolated" | "confirming" | "fencing" | "votes" | "promised" | "maintenance"
    lost: list[str] = msgspec.field(default_factory=list)  # whom is asked about, or who is to be fenced
    why: str = ""  # fencing: why the last try failed. This and what follows: known on the waiting node alone
    answered: bool | None = None  # confirming: what an operator said; None: nothing yet
    default: bool | None = None  # confirming: the answer when nobody gives one until …
    default_time: float | None = None
    lack: str = ""  # votes: "unreached", too few voters answer; "arbiter_bound", the arbiter's is the former
    # owner's until its time is over; "": no majority votes for it


class CopyView(msgspec.Struct, frozen=True, kw_only=True):
    """What a node's disk holds of replicated data."""

    holds: str  # "whole" | "partial" | "blank" | "foreign" | "unreadable" | "unknown"
    as_of_time: float | None = None  # of a whole copy that isn't in sync: it got every write until then


class ReachView(msgspec.Struct, frozen=True, kw_only=True):
    """How many of the targets that a hierarchy needs a node reaches."""

    reached: int
    asked: int


class HierarchyOnNode(msgspec.Struct, frozen=True, kw_only=True):
    """A hierarchy on one node."""

    priority: int  # 1 is the highest
    phase: str  # "probing" | "stopped" | "starting" | "running" | "stopping" | "stuck" | "unknown"
    eligible: bool
    why_not: str = ""
    waits: WaitView | None = None
    copies: dict[str, CopyView] = msgspec.field(default_factory=dict)  # by tag, as far as kits have told
    reach: ReachView | None = None  # None: it isn't known, or nothing of it has targets


class Saying(msgspec.Struct, frozen=True, kw_only=True):
    """Something to tell people: an id, for which agent/i18n has a text in each language, and its values."""

    id: str
    values: Values = msgspec.field(default_factory=dict)


class Advice(Saying, frozen=True, kw_only=True):
    """What is left for people to do."""

    command: str = ""
    node: str = ""  # where to run the command; empty: on any


class Verdict(Saying, frozen=True, kw_only=True):
    """Is a hierarchy up, where, why, and what to do. See `agent.api.analysis.verdict`."""

    tone: str  # "ok" | "warning" | "moving" | "asks" | "down" | "unknown" | "off"
    why: list[Saying] = msgspec.field(default_factory=list)
    advice: list[Advice] = msgspec.field(default_factory=list)  # empty: nothing


class VoteView(msgspec.Struct, frozen=True, kw_only=True):
    """The newest vote of one voter, as far as the answering node knows it."""

    candidate: str | None
    term: int
    left_ms: int | None = None  # until this grant to the answering node ends, unless it is renewed


class AuthorityView(msgspec.Struct, frozen=True, kw_only=True):
    """The answering node's own claim to a hierarchy, as it counts it, with quorum "majority"."""

    standing: str  # "none" | "seeking" | "held" | "expired"
    left_ms: int | None  # until a majority's grants end unless they are renewed; None: it needs or has none
    votes: dict[str, VoteView]  # by node, and "(arbiter)"; without those it hasn't heard


class HierarchyView(msgspec.Struct, frozen=True, kw_only=True):
    """One hierarchy in the whole cluster."""

    name: str
    owner: str | None
    term: int
    held: bool  # out of service because an operator said so
    switchback: str
    nodes: dict[str, HierarchyOnNode]
    resources: list[ResourceView]  # parents first: the order of the tree
    unattended: bool = False  # the owner's agent was stopped cleanly, and left it running
    authority: AuthorityView | None = None  # None with quorum "none"
    in_sync: list[str] = msgspec.field(default_factory=list)  # whose copies hold every acknowledged write
    verdict: Verdict | None = None  # None: an older agent's
    maintenance: MaintenanceView | None = None  # None: it isn't in any


class ArbiterView(msgspec.Struct, frozen=True, kw_only=True):
    """The outside vote as the answering node finds it."""

    kind: str  # "dynamodb" | "s3"
    trouble: str = ""  # why it doesn't answer; empty: nothing is known against it
    since_time: float | None = None  # of the trouble, as far as the events kept tell
    needed: bool = False  # for a majority, once a node is lost


class Counters(msgspec.Struct, frozen=True, kw_only=True):
    """Datagrams and frames dropped by the comm layer since the agent started, by reason."""

    heartbeats_sent: int = 0
    heartbeats_heard: int = 0
    dropped: dict[str, int] = msgspec.field(default_factory=dict)


class RefusedView(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration file or the key file, as long as it isn't what is in force."""

    source: str
    since_time: float
    why: str


class StatusReport(msgspec.Struct, frozen=True, kw_only=True):
    """`kage status`."""

    cluster: str
    node: str  # who answers
    version: str
    config_digest: str
    quorum: str  # "none" | "majority": of the nodes' votes, and the arbiter's
    time: float
    warnings: list[str]
    nodes: list[NodeView]
    hierarchies: list[HierarchyView]
    arbiter: ArbiterView | None = None  # None: none is configured
    counters: Counters = Counters()
    config_refused: RefusedView | None = None  # None: the file says what is in force, as far as is known
    keys_refused: RefusedView | None = None  # the same of the key file
    pools: list[str] = []  # that the cluster runs; on a worker their instances are its hierarchies
    workers: list[str] = []  # as the nodes that vote know them


class WholeStatus(StatusReport, frozen=True, kw_only=True):
    """`kage status --json`: with what the answering node has to ask others for."""

    instances: list[PoolShown] = []  # the pools, as whoever plans them sees their instances
    tasks: list[TaskView] = []  # what waits for an operator's word


class ExplanationView(msgspec.Struct, frozen=True, kw_only=True):
    """Why one node runs a hierarchy or doesn't, by its own answer."""

    node: str
    owns: bool = False
    reason: str = ""  # a word for programs, such as "owner-runs-it"; "" where the node didn't answer
    why: str = ""
    left_ms: int | None = None  # that is over then, if nothing else happens


class ShortfallView(msgspec.Struct, frozen=True, kw_only=True):
    """What would make a standby a worse owner."""

    about: str  # a resource's tag, or what it is
    problem: str
    remedy: str


class StandbyView(msgspec.Struct, frozen=True, kw_only=True):
    """One node that may have to take a hierarchy over."""

    node: str
    ready: bool | None  # None: nobody can tell
    why_unknown: str = ""
    compared_with: str | None = None
    looked_time: float | None = None
    shortfalls: list[ShortfallView] = msgspec.field(default_factory=list)


class ReadyView(msgspec.Struct, frozen=True, kw_only=True):
    """One hierarchy and the nodes that may have to take it over."""

    hierarchy: str
    owner: str | None
    standbys: list[StandbyView]
