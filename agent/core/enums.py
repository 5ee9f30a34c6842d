"""Enumerations for the states of resources and nodes, for action results and for configuration options.

The values are sent to peers and stored in files, so they must never change. Register a new member that peers
can receive in `agent.core.protocol_version`.
"""

from enum import Enum


class Health(Enum):
    """The result of a health check. UNKNOWN raises an alarm and never causes a failover."""

    OK = "ok"
    FAILED = "failed"
    UNKNOWN = "unknown"


class ResourceState(Enum):
    """The state of a resource as `kage status` shows it, using LifeKeeper's abbreviations."""

    ISP = "ISP"  # in service, protected
    ISU = "ISU"  # in service, unprotected: its health is not being monitored at the moment
    OSU = "OSU"  # out of service, unimpaired
    OSF = "OSF"  # out of service, failed
    UNKNOWN = "unknown"


RUNS = (ResourceState.ISP, ResourceState.ISU)


class Action(Enum):
    """An operation that a recovery kit performs on one resource on this node."""

    RESTORE = "restore"
    REMOVE = "remove"
    FORCE_REMOVE = "force-remove"  # the last attempt to stop a resource before the node self-fences
    CHECK = "quick-check"
    RECOVER = "recover"
    # Repeat a restore's change soon afterwards, because a late API call of the former owner may overwrite it.
    REASSERT = "reassert"


REMOVALS = (Action.REMOVE, Action.FORCE_REMOVE)  # a tuple instead of a set, because enums are slow to hash


class Outcome(Enum):
    """The result of a recovery kit's action."""

    OK = "ok"
    FAILED = "failed"
    UNKNOWN = "unknown"  # no response from a dependency: an API, IMDS or the network
    TIMED_OUT = "timed-out"
    CANCELLED = "cancelled"


class Fault(Enum):
    """The scope of a failed action, which determines whether a failover to another node can help."""

    HERE = "here"  # specific to this node, as far as the kit can determine
    MISSING = "missing"  # the program or object to start is absent on this node, so nothing was started
    EVERYWHERE = "everywhere"  # the same on every node, so a failover would not help
    IN_PART = "in-part"  # the action succeeded only partly, or its effect is not fully visible yet


class Phase(Enum):
    """The lifecycle phase of a hierarchy on one node."""

    PROBING = "probing"  # the agent has just started and is checking what runs, without changing anything
    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    STUCK = "stuck"  # both remove and forced remove failed; the node self-fences or waits for an operator


class PeerStanding(Enum):
    """The liveness status of a peer, as seen by this node."""

    NEVER_HEARD = "never-heard"
    ALIVE = "alive"
    LOST = "lost"  # silent on every comm path for dead_after
    LEFT = "left"  # its agent stopped cleanly; its services may still be running


class PathState(Enum):
    """The state of one comm path (a heartbeat network) to one peer."""

    UP = "up"
    DOWN = "down"


class Switchback(Enum):
    """The failback policy: whether a hierarchy moves back when a node of higher priority returns."""

    INTELLIGENT = "intelligent"  # the hierarchy stays where it is until an operator moves it
    AUTOMATIC = "automatic"


class Quorum(Enum):
    """The quorum mode, which determines whose agreement a node needs to run a hierarchy."""

    NONE = "none"  # no voting, only heartbeats; permitted, but shown as a permanent warning
    MAJORITY = "majority"  # more than half of all voters: nodes, witnesses and the arbiter


class ArbiterOutcome(Enum):
    """The result of a request to the arbiter, the external vote that is stored in DynamoDB or S3."""

    OK = "ok"
    CONFLICT = "conflict"  # another node wrote first; the response contains the current record
    UNANSWERED = "unanswered"  # no response, so the result is unknown
    REFUSED = "refused"  # access denied, or no such table or bucket; an operator must fix it


class OnAuthorityLost(Enum):
    """The action that a node takes when its lease on a running hierarchy expires."""

    REBOOT = "reboot"
    POWEROFF = "poweroff"
    STOP = "stop"  # remove all resources within stop_timeout; candidates wait that much longer


class OnShutdown(Enum):
    """The policy for a hierarchy when the host that runs it shuts down or reboots cleanly."""

    SWITCH_OVER = "switch-over"  # another node takes it over; it is stopped if no node can
    STOP = "stop"  # it is stopped until this host returns


class Fencing(Enum):
    """The policy for fencing a lost owner when another node takes over its hierarchy."""

    NONE = "none"  # no fencing is configured
    BESIDE = "beside"  # the owner is fenced in parallel with the takeover, which needs only a majority
    REQUIRED = "required"  # nothing is started until there is evidence that the owner is fenced


class Trust(Enum):
    """The basis on which a node may use its replica of a hierarchy's data."""

    IN_SYNC = "in_sync"  # the register lists the replica as having every acknowledged write
    FIRST = "first"  # no replica is in sync yet, and an operator chose this one as the first
    FORCED = "forced"  # an operator overrode the register; writes that only other replicas have are lost


class Holds(Enum):
    """The content of a node's disk for a replicated resource, as reported by the recovery kit."""

    WHOLE = "whole"  # a consistent replica; only the register says whether it is up to date
    PARTIAL = "partial"  # an unfinished resync, and therefore a mixture of old and new blocks
    BLANK = "blank"
    FOREIGN = "foreign"  # data that is not a replica of this resource
    UNREADABLE = "unreadable"
    UNKNOWN = "unknown"  # not reported


class ReadinessState(Enum):
    """The result of a standby's comparison with the owner of a hierarchy."""

    READY = "ready"
    UNKNOWN = "unknown"  # the check was inconclusive
    NOT_READY = "not-ready"


class Reason(Enum):
    """The reason why a node does or does not take over a hierarchy.

    The values are sent to peers and must not change. `REASONS` has the texts that are shown to operators.
    """

    ASKED = "an operator asked for it here"
    OWNER_LOST = "its owner is lost"
    HANDED_OVER = "it was released to this node"
    RELEASED = "it was released"
    LAST_OWNER = "cold start: this node ran it last"
    FIRST_START = "it was never started, and this node comes first"
    HELD = "an operator holds it out of service"
    OWNER_RUNS_IT = "its owner is alive"
    OWNER_LEFT = "its owner's agent was stopped and may still run it"
    NOT_FIT = "this node isn't fit to run it"
    WAITING = "waiting for nodes that were not heard yet"
    NOT_FIRST = "another node comes first"
    ISOLATED = "this node reaches too little of the outside"
    CONFIRMING = "an operator is asked first"
    FENCING = "its lost owner isn't fenced yet"
    VOTES = "no majority of votes is to be had"
    UNREACHED = "too few voters are reached for a majority"
    PROMISED = "this node's vote is promised to another for a moment"
    ARBITER_BOUND = "the arbiter's vote belongs to another until its time is over"
    CAMPAIGNING = "this node is asking for votes"
    MAINTENANCE = "it is in maintenance"
    START_ORDER = "start-order"
    STOP_ORDER = "stop-order"

    @property
    def word(self) -> str:
        """Return the machine-readable identifier of the reason, such as "owner-lost"."""
        return self.name.lower().replace("_", "-")


# The texts that operators see. The first six must equal the "reason-..." texts in agent/i18n/en.json.
REASONS = {
    Reason.ASKED: "requested by an operator",
    Reason.OWNER_LOST: "the owner is lost",
    Reason.HANDED_OVER: "handed over by the previous owner",
    Reason.RELEASED: "released by the previous owner",
    Reason.LAST_OWNER: "cold start, last owner",
    Reason.FIRST_START: "first start, highest priority",
    Reason.HELD: "an operator took the hierarchy out of service",
    Reason.OWNER_RUNS_IT: "the hierarchy is active on another node",
    Reason.OWNER_LEFT: "the owner's agent was stopped, and the hierarchy may still be running on the owner",
    Reason.NOT_FIT: "not eligible to run the hierarchy",
    Reason.WAITING: "waiting for nodes that have not reported since startup",
    Reason.NOT_FIRST: "another node is first in line to take over the hierarchy",
    Reason.ISOLATED: "too few of the isolation_check addresses are reachable",
    Reason.CONFIRMING: "waiting for an operator to confirm the failover",
    Reason.FENCING: "waiting for the lost owner to be fenced",
    Reason.VOTES: "a majority of the votes cannot be obtained",
    Reason.UNREACHED: "no quorum: too few voters are reachable",
    Reason.PROMISED: "waiting for a lease that was granted to another node to expire",
    Reason.ARBITER_BOUND: "waiting for the lease that the arbiter granted to the former owner to expire",
    Reason.CAMPAIGNING: "requesting votes to take over the hierarchy",
    Reason.MAINTENANCE: "the hierarchy is in maintenance",
    Reason.START_ORDER: "waiting for other hierarchies to be in service",
    Reason.STOP_ORDER: "waiting for other hierarchies to stop",
}


# The reason in the maintenance records that `kage protect` has stored before 0.6.0. It must not change.
GROWTH_REASON = (
    "kage protect is adding a data directory. If it was interrupted, do not start the units or end this "
    "mode, but repeat that command on the same node"
)
