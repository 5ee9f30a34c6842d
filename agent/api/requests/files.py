"""The requests with which root compares and copies the configuration files of a hierarchy."""

from enum import StrEnum
from typing import Literal

import msgspec

TIMEOUT_S = 60.0
MAX_FILE_BYTES = 256 * 1024  # Two versions of a file must fit into one RPC message.


class Change(StrEnum):
    """The cause of a difference between the owner's and a standby's version of a file."""

    NONE = "none"
    OWNER = "owner"  # The standby has an earlier version of the owner's file.
    STANDBY = "standby"  # The standby's file was changed while the node was a standby.
    FORMER_OWNER = "former-owner"  # The standby has a change that was made on an owner, which this one lacks.
    CONFLICT = "conflict"
    UNAGREED = "unagreed"  # The owner has changed a file that already differed.
    UNKNOWN = "unknown"

    @property
    def needs_override(self) -> bool:
        """Return whether the operator must choose a direction before the standby's file is replaced."""
        return self in {Change.FORMER_OWNER, Change.CONFLICT}


class FileState(msgspec.Struct, frozen=True, omit_defaults=True):
    """A regular file or a symbolic link on one host."""

    digest: str = ""  # of the whole contents
    shared_digest: str = ""  # of the contents without the settings that may differ
    link: str = ""  # the target of a symbolic link, which has no digests and no mode
    user: str = ""
    group: str = ""
    mode: int = 0
    is_pem: bool = False  # The file contains a certificate or a private key.


class Difference(msgspec.Struct, frozen=True):
    """A file that differs. A state is None if that node does not have the file."""

    path: str
    on_owner: FileState | None
    on_standby: FileState | None
    is_checked: bool = False  # The readiness check also compares the file.


class FileRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to a standby. The other actions take a difference that the latest `compare` has reported.

    `test` takes `paths` instead, and finds out whether the owner's versions of those files would work on the
    standby. `copy` applies that test to its one file, and `copy-untested` leaves it to the caller. So does
    `overwrite`, which also discards a change that was made on an owner. `copy-back` copies the standby's file
    to the owner. `list` takes no argument, and returns all that the standby needs.
    """

    action: Literal["compare", "list", "test", "read", "copy", "copy-untested", "overwrite", "copy-back"]
    hierarchy: str
    difference: Difference | None = None
    paths: list[str] | msgspec.UnsetType = msgspec.UNSET


class Requirement(msgspec.Struct, frozen=True):
    """An entry of the list of what a standby needs."""

    item: str  # a path, or a kind and a name such as "port 80"
    rule: str  # the test on the standby
    reason: str


class FileReport(msgspec.Struct, frozen=True, kw_only=True):
    """The response of a standby."""

    error: str = ""
    differences: list[Difference] = []
    notes: list[str] = []  # the differences in numeric IDs, and what could not be compared
    before: bytes = b""  # the contents on the standby
    after: bytes = b""  # the contents after a copy
    backup: str = ""
    surveyed: list[Difference] = []  # the further differences, which are printed or copied only by name
    changes: dict[str, Change] = {}  # the cause of each difference, by path, as far as it has a history
    # The differing certificates that the readiness check accepts.
    own_certificates: list[str] | msgspec.UnsetType = msgspec.UNSET
    obstacle: str | msgspec.UnsetType = msgspec.UNSET  # why the tested files would not work, and the remedy
    requirements: list[Requirement] | msgspec.UnsetType = msgspec.UNSET


class Survey(msgspec.Struct, frozen=True, kw_only=True):
    """The files in /etc and the application's code on one host."""

    entries: list[str] = []  # what is surveyed besides /etc, in the syntax of `compare`
    files: dict[str, FileState] = {}
    omitted: dict[str, str] = {}  # the reason for each file or directory that was not surveyed


class Image(msgspec.Struct, frozen=True):
    """A tagged image in the store of a container engine."""

    engine: Literal["docker", "podman"]
    name: str
    id: str


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The compared files and accounts on the owner."""

    error: str = ""
    checked: list[str] = []  # the entries that the readiness check compares, in the syntax of `compare`
    listings: list[str] = []  # the glob patterns that the readiness check compares
    discovered: list[str] = []
    files: dict[str, FileState] = {}
    accounts: list[tuple[Literal["user", "group"], str, str]] = []  # the kind, name and fingerprint
    survey: Survey | None = None  # None only beside an error.
    notes: list[str] = []  # the risks that only the owner can see
    images: list[Image] = []  # the container images that the units run
    # The compared entries of `uses` and their files, which are printed and copied only by name.
    uses: list[str] = []
    used_files: dict[str, FileState] = {}


class FileContent(msgspec.Struct, frozen=True, kw_only=True):
    """One file of the owner's manifest."""

    error: str = ""
    state: FileState | None = None
    content: bytes = b""
    package: str = ""
    needs_target: bool = False  # The file is a link to something that exists and does not follow the service.
    parents: dict[str, FileState] = {}  # the owner and mode of each directory above the file


class ReturnedFile(msgspec.Struct, frozen=True):
    """A standby's version of a file, which the operator has chosen in place of the owner's."""

    hierarchy: str
    node: str
    difference: Difference
    source: FileContent


def copy_rank(new: FileState | None, old: FileState | None) -> int:
    """Return a file's place in a copy: files, links and then removals, so that no link dangles meanwhile."""
    if new is not None:
        return 1 if new.link else 0
    return 2 if old and old.link else 3
