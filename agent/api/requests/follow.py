"""The requests with which a standby pulls the owner's changed settings."""

import msgspec

from agent.api.requests.files import FileContent, FileState
from agent.core.ids import HierarchyId
from agent.core.text.phrases import Phrase

TIMEOUT_S = 40.0


class Query(msgspec.Struct, frozen=True):
    """A request about the owner's files in the state that `token` identifies."""

    hierarchy: HierarchyId
    token: str
    paths: list[str] = []


class Listing(msgspec.Struct, frozen=True, kw_only=True):
    """The owner's files, including the deleted ones. The lists are empty if the query has the same token."""

    token: str = ""  # changes with any of the files; "" if the hierarchy is not running undisturbed
    covered: list[str] = []  # the files that may be copied
    needed: list[str] = []  # the other files that the application needs
    error: str = ""
    # The files that may be copied once the nodes have agreed on them, each with whether it may be new.
    offered: dict[str, bool] | msgspec.UnsetType = msgspec.UNSET


class OwnWords(msgspec.Struct, frozen=True, kw_only=True):
    """The words in the changed files that work on the owner because of that host's own configuration."""

    addresses: list[str] = []  # those of its interfaces, except loopback and moving ones
    names: list[str] = []  # those in its /etc/hosts


class Proof(msgspec.Struct, frozen=True, kw_only=True):
    """The owner's evidence that the application works with the changed files."""

    lacks: Phrase | None = None  # the missing evidence, or None if the change is proved
    packages: dict[str, str] = {}  # the versions of the application's packages
    # The paths that the changed files name and that exist on the owner, each with what a standby must have.
    prerequisites: dict[str, str] = {}
    addresses: list[str] = []  # the owner's own addresses on which the application listens
    host_name: str = ""
    users: list[str] = []  # the users of the application's processes
    is_current: bool = True  # False if a file has changed again
    error: str = ""
    own_words: OwnWords | msgspec.UnsetType = msgspec.UNSET


class PreviewRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request about the settings of units that the cluster need not manage yet. It changes nothing."""

    hierarchy: str = ""  # the name that a remedy uses
    may_differ: list[str] = []
    moving: list[str] = []  # the directories that are or will be replicated
    entries: list[str] = []  # the files to describe, in the syntax of `compare`
    offered: list[str] = []  # those of the files that may be replaced only if they are settings there
    sources: dict[str, FileContent] = {}  # the owner's versions to judge
    arriving: list[str] = []  # all files that would be copied
    managed: list[str] = []  # the addresses that move or will move
    proof: Proof = Proof()


class Preview(msgspec.Struct, frozen=True, kw_only=True):
    """A standby's response to a `PreviewRequest`."""

    error: str = ""
    files: dict[str, FileState] = {}
    spares: list[str] = []  # those of `files` that are only spare copies
    own: list[str] = []  # the offered files that must not be replaced
    obstacle: Phrase | None = None  # the reason why `sources` would not work on the standby
    remedy: str = ""
