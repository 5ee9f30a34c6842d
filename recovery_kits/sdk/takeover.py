"""The optional interfaces with which `kage ready` and `kage check` verify that a takeover would work.

They are base classes of their own, and not methods of `Kit`, because an existing kit may already have a
method of any name. No method may have side effects, and no failover decision depends on their results.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal


@dataclass(frozen=True)
class Same:
    """An item that must be identical on every node that can run a resource.

    `Kit.relies_on` and `TakeoverNeeds` list these, and `kage ready` compares them between the owner and its
    standbys.
    """

    # A file is compared by its contents, a program by its package version, a user or group by numeric ID, a
    # symbolic link by its target, a listing by the names that match, and a locale by its presence.
    kind: Literal["file", "program", "user", "group", "link", "listing", "locale"]
    # A path, or the name of the user, group or locale. A listing is a path whose last part is a glob pattern.
    name: str


@dataclass(frozen=True)
class DataPath:
    """A file or directory that holds a resource's data, and must be on storage that follows the service."""

    path: Path  # absolute; it may lead through symbolic links
    what: str  # such as "the data directory"


@dataclass(frozen=True, kw_only=True)
class NeededFile:
    """A file or directory that the application must be able to open on the node that takes over."""

    path: str  # absolute
    why: str  # what refers to it, such as "shared_preload_libraries"
    user: str  # the user that opens it
    writable: bool = False
    private: bool = False  # True if the application rejects the file when other users can access it
    certificate: str = ""  # for a private key in PEM format, the path of the certificate that it must match


@dataclass(frozen=True, kw_only=True)
class NeededDirectory:
    """A directory without which the application cannot start, and which the kit creates only as `user`."""

    path: str  # absolute
    why: str  # what refers to it, such as "unix_socket_directories"
    user: str


@dataclass(frozen=True, kw_only=True)
class TakeoverNeeds:
    """The requirements that a standby must meet to run the application as it runs on the owner."""

    same: Sequence[Same] = ()
    files: Sequence[NeededFile] = ()
    directories: Sequence[NeededDirectory] = ()
    # The IP address and port of each listening TCP socket. No other process on a standby may occupy them.
    listeners: Sequence[tuple[str, int]] = ()
    # Values that `VerifiesTakeover.standby_identity` must reproduce, by a name such as "the image ID".
    identity: Mapping[str, str] = field(default_factory=dict)


class VerifiesTakeover(ABC):
    """An additional base class for a kit that states what a takeover of its resource needs.

    A method raises KitError if it cannot determine its result. The standby is then not reported as ready.
    """

    async def data_paths(self) -> Sequence[DataPath]:
        """Return every path that holds data which must survive a takeover. The default returns none.

        The agent calls this method on the owner, and `kage check` calls it on any node. On a node that does
        not have the data, return the paths that the parameters name.
        """
        return ()

    @abstractmethod
    async def takeover_needs(self) -> TakeoverNeeds:
        """Return what a standby needs. The agent calls this method every few minutes on the owner."""

    async def standby_identity(self) -> Mapping[str, str]:
        """Return the values for `TakeoverNeeds.identity` that would apply after a takeover by this node.

        Omit a value that is stored with the data if this node does not have the data. That counts as a
        difference, unless the resource has a dependency that brings files or disks.
        """
        return {}


@dataclass(frozen=True, kw_only=True)
class Storage:
    """A directory tree that a resource provides on the node where it is in service."""

    root: Path
    source: Path | None = None  # the directory or image file that backs the tree, if there is one
    volatile: bool = False  # True if the contents are lost when the resource stops, as with tmpfs
    read_only: bool = False  # True if the tree is meant to be read-only


class ProvidesStorage(ABC):
    """An additional base class for a kit whose resource makes the same files available on each node."""

    @abstractmethod
    def storage(self) -> Storage:
        """Return the directory tree that the resource provides. This method must not perform I/O."""

    @abstractmethod
    async def storage_identity(self) -> str:
        """Return a text that is equal on two nodes only if both would provide the same files.

        The agent calls this method on the owner and its standbys, unless a dependency such as a mirror brings
        the storage to the node. Raise KitError if the identity cannot be determined.
        """
