"""The table of everything that a node stores, with the rule for a file that cannot be used.

`agent.storage.documents` applies the rules, and the list in docs/development/formats.md is generated from
this table.
"""

from enum import Enum, auto, unique


class Place(Enum):
    """The directory to which the pattern of a store is relative."""

    STATE = auto()
    RUNTIME = auto()
    MIRROR = auto()  # The top of a mirror's filesystem.
    LAB = auto()  # The directory of a lab's Terraform configuration.


class Rule(Enum):
    """The treatment of a file that is damaged, or whose read fails."""

    SET_ASIDE = auto()  # The file is renamed, and counts as empty.
    SET_ASIDE_IF_DAMAGED = auto()  # The same, but a failed read is an error, and so prevents a start.
    IGNORE = auto()  # The file counts as empty. It stays, because another process may be writing it.
    REFUSE = auto()  # The file stays, and is an error, because continuing without it could lose data.
    OWN = auto()  # The store has a reader of its own.


@unique
class StoreKind(Enum):
    """A kind of stored file. Each member declares its place, its glob pattern, its rule and its content."""

    def __init__(self, place: Place, pattern: str, rule: Rule, content: str) -> None:
        self.place = place
        self.pattern = pattern
        self.rule = rule
        self.content = content

    # The agent
    OPERATIONS = Place.STATE, "operations.json", Rule.SET_ASIDE, "The records of guided operations"
    READINESS = Place.STATE, "readiness.json", Rule.SET_ASIDE, "The last readiness of this node"
    SERVICE_RECORDS = Place.STATE, "service-records.json", Rule.SET_ASIDE, "The trials of this node"
    FOOTPRINTS = Place.STATE, "footprints.json", Rule.SET_ASIDE, "The ports and programs of applications"
    CLIENT_PATHS = Place.STATE, "client-paths.json", Rule.SET_ASIDE, "The client paths that have worked"
    ROUTED_ADDRESSES = Place.STATE, "routed-addresses.json", Rule.SET_ASIDE, "The addresses with VPC routes"
    SIGN_OUTS = Place.STATE, "sign-outs.json", Rule.SET_ASIDE, "The revoked tokens of the console"
    INCIDENTS = Place.STATE, "incidents.json", Rule.SET_ASIDE, "The announced incidents"
    LOW_SPACE = Place.STATE, "low-space.json", Rule.SET_ASIDE, "The filesystems that are low on space"
    ANNOUNCEMENTS = Place.STATE, "announcements.json", Rule.SET_ASIDE, "The decisions on scheduled events"
    POOLS = Place.STATE, "pools.json", Rule.SET_ASIDE, "The desired state of the pools"
    UPDATE_HOOK = Place.STATE, "errand-*.json", Rule.REFUSE, "The last run of a pool's update program"
    DRILL_UNDO = Place.STATE, "drill-undo.json", Rule.SET_ASIDE, "The steps that undo a running drill"
    DRILL_REPORT = Place.STATE, "drills/*.json", Rule.SET_ASIDE, "The report of a drill"
    FILE_HISTORY = Place.STATE, "file-history/*.json", Rule.SET_ASIDE, "The versions of the compared files"
    STAGED_SET = Place.STATE, "staged-files/*", Rule.SET_ASIDE, "The journal of settings that follow"
    CONFIG_HISTORY = Place.STATE, "configurations.json", Rule.SET_ASIDE, "The versions of the configuration"
    SAVED_CONFIG = Place.STATE, "accepted.json", Rule.SET_ASIDE_IF_DAMAGED, "The last accepted configuration"
    PENDING_RESTART = Place.STATE, "waiting.json", Rule.SET_ASIDE, "The version that awaits a restart"
    LEFT_RUNNING = Place.RUNTIME, "left-running.json", Rule.IGNORE, "The hierarchies that run unattended"
    STANDBY = Place.RUNTIME, "standby/*.json", Rule.IGNORE, "A resource that stands by on this node"

    # The guided commands
    HOST_RECORD = Place.STATE, "hosts/*.json", Rule.REFUSE, "The state of the host before `kage protect`"
    PROTECT_JOURNAL = Place.STATE, "protect/*.journal", Rule.REFUSE, "The journal of `kage protect`"
    OBSERVATION = Place.STATE, "observed/*.json", Rule.IGNORE, "The files that an application was seen to use"
    MOVED_DATABASE = Place.STATE, "protect/*.json", Rule.REFUSE, "The origin of a moved database"
    HANDOVER = Place.STATE, "unprotect/*.json", Rule.REFUSE, "The journal of `kage unprotect`"
    GUIDED_RUN = Place.STATE, "guided-*/kage.json", Rule.IGNORE, "A command that the console has started"
    RUN_RECORD = Place.STATE, "guided-*/record.json", Rule.IGNORE, "The steps and the outcome of that command"
    PINNED_PLAN = Place.STATE, "guided-*/plan.json", Rule.IGNORE, "The plan that the operator has seen"
    RESTORE_JOURNAL = Place.MIRROR, ".kagemusha-restore/journal.json", Rule.REFUSE, "The journal of a restore"
    RESTORE_CHECKPOINT = (
        Place.MIRROR,
        ".kagemusha-restore/staged/*/copied.json",
        Rule.IGNORE,
        "The progress of its copy",
    )
    LAB_UNDO = Place.LAB, "lab-check.undo.json", Rule.REFUSE, "The changes of `kage lab check`"

    # The recovery kits
    ROUTE_CACHE = (
        Place.STATE,
        "kits/route/*.json",
        Rule.SET_ASIDE,
        "The route tables of the last search, and their subnets",
    )
    OVERRIDES = (
        Place.STATE,
        "kits/haproxy/*/*.json",
        Rule.SET_ASIDE_IF_DAMAGED,
        "The drains, rule overrides, purges and placements of a load balancer",
    )
    DISCOVERED_BACKENDS = (
        Place.STATE,
        "kits/haproxy/members/*/*.json",
        Rule.SET_ASIDE_IF_DAMAGED,
        "The backends that were found in AWS",
    )
    BACKEND_ADDRESSES = (
        Place.STATE,
        "kits/haproxy/members/*/*.names",
        Rule.SET_ASIDE_IF_DAMAGED,
        "The addresses of named backends",
    )
    FORWARDING_TABLE = (
        Place.RUNTIME,
        "kits/haproxy/*/*-table.json",
        Rule.SET_ASIDE_IF_DAMAGED,
        "The installed forwarding rules",
    )

    # The stores that are no single JSON document, or belong to the mirror
    STATE_DATABASE = Place.STATE, "state.db*", Rule.OWN, "The registers, votes and failures"
    JOURNAL = Place.STATE, "journal/*", Rule.OWN, "The inputs of the core, for `kage replay`"
    EVENTS = Place.STATE, "events*.jsonl", Rule.OWN, "The events of this node and of its peers"
    NOTIFY_POSITION = Place.STATE, "notify/*.position", Rule.OWN, "The last event that a destination has"
    SAVED_KEYS = Place.STATE, "accepted.key", Rule.OWN, "The last accepted keys"
    NODE_NAME = Place.STATE, "node-name", Rule.OWN, "The name of this node"
    STORE_CHECK = Place.STATE, "store-check", Rule.OWN, "The target of the test write"
    DISK_IDENTITY = Place.STATE, "kits/disks/*", Rule.OWN, "The identity of a resource's disk"
    MIRROR = Place.STATE, "kits/mirror/*", Rule.OWN, "The settings, replica state and keys of a mirror"
