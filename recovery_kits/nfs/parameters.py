"""The parameters of an `nfs` resource, and the parser for its export lines.

Invariants:
- An export's default fsid depends only on its path. A client's file handles are therefore valid on every
  node, regardless of which other directories are exported and in which order.
"""

import posixpath
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.toml.exports import EXPORT_LINE, parse_client
from agent.config.toml.spelling import InvalidValueError


@dataclass(frozen=True)
class NfsExport:
    """The NFS export of one directory to one client or network."""

    path: str
    client: str  # A network such as "10.0.0.0/16", or "*".
    options: str  # The argument of `exportfs -o`.

    @property
    def argument(self) -> str:
        """Return the export as the CLIENT:PATH argument of exportfs(8), with an IPv6 address in brackets."""
        address, slash, length = self.client.partition("/")
        return f"{f'[{address}]' if ':' in address else address}{slash}{length}:{self.path}"

    @property
    def fsid(self) -> str:
        """Return the export's `fsid` option, which identifies the filesystem in every NFS file handle."""
        return next(
            option.removeprefix("fsid=") for option in self.options.split(",") if option.startswith("fsid=")
        )


@dataclass(frozen=True, kw_only=True)
class NfsParameters:
    """The `nfs` kit's parameters."""

    exports: Annotated[
        tuple[str, ...],
        Meta(
            description="The exports, each as a line of exports(5): a directory on the protected filesystem, "
            "followed by its clients and their options. A missing directory is created. A client is an "
            "address, a network or *. Host names are not allowed, because a failover would then depend on "
            "DNS. By default, each export gets no_subtree_check and an fsid derived from its path.",
            min_length=1,
            examples=["/mnt/DIR1/share 10.0.1.0/24(rw) 10.0.4.0/24(ro)"],
            extra={"safe": True, "rule": EXPORT_LINE},
        ),
    ]
    state: Annotated[
        Path,
        Meta(
            description="A directory on the protected filesystem in which the server records its clients, so "
            "that they can reclaim their locks on another node. It is created if it is missing. It must "
            "not be inside a directory that is exported with `rw`."
        ),
    ]
    threads: Annotated[
        int,
        Meta(
            description="The number of NFS server threads, which limits concurrent requests.", ge=1, le=4_096
        ),
    ] = 8
    lease_ms: Annotated[
        int,
        Meta(
            description="The NFS lease time, in whole seconds. A client that does not renew its lease within "
            "this time may lose its locks to other clients.",
            ge=10_000,
            le=3_600_000,
        ),
    ] = 15_000
    grace_ms: Annotated[
        int,
        Meta(
            description="The NFS grace period after a takeover, during which clients reclaim their open "
            "files and locks, and new opens and locks wait. It must be at least as long as `lease`. It ends "
            "early once every client has finished reclaiming.",
            ge=10_000,
            le=3_600_000,
        ),
    ] = 90_000

    def __post_init__(self) -> None:
        for key, duration_ms in (("lease", self.lease_ms), ("grace", self.grace_ms)):
            if duration_ms % 1_000:
                raise BadParameter(key, "must be a whole number of seconds, as the kernel requires")
        if self.grace_ms < self.lease_ms:
            raise BadParameter(
                "grace",
                "must be at least as long as `lease`. Otherwise an idle client would notice a takeover too "
                "late to reclaim its locks",
            )
        if str(self.state) != posixpath.normpath(self.state) or self.state == Path("/"):
            raise BadParameter("state", f"{self.state} must be a normalized directory path other than /")
        _check_conflicts(self.each_export())

    def each_export(self) -> list[NfsExport]:
        """Parse `exports` into one `NfsExport` per directory and client. Raises BadParameter."""
        return [export for line in self.exports for export in _parse_export_line(line)]

    def find_writable_export_of_state(self) -> NfsExport | None:
        """Return an export through which clients can change `state`, or None if there is none."""
        writable = (export for export in self.each_export() if "rw" in export.options.split(","))
        return next((export for export in writable if self.state.is_relative_to(export.path)), None)


def _parse_export_line(line: str) -> list[NfsExport]:
    path, *clients = line.split() or [""]
    if not path.startswith("/") or path != posixpath.normpath(path) or path == "/":
        raise BadParameter(
            "exports", f"{line!r} must start with an absolute, normalized directory path other than /"
        )
    if not clients:
        raise BadParameter("exports", f"{path} has no clients. Add one, for example: {path} 10.0.0.0/16(rw)")
    return [NfsExport(path, *_parse_client(path, client)) for client in clients]


def _parse_client(path: str, text: str) -> tuple[str, str]:
    try:
        client, options = parse_client(text)
    except InvalidValueError as error:
        raise BadParameter("exports", f"{path}: {error}") from error
    if not {"subtree_check", "no_subtree_check"} & set(options):
        options.append("no_subtree_check")
    if not any(option.startswith("fsid=") for option in options):
        options.append(f"fsid={uuid.uuid5(uuid.NAMESPACE_URL, f'file://{path}')}")
    return client, ",".join(options)


def _check_conflicts(exports: list[NfsExport]) -> None:
    clients: set[tuple[str, str]] = set()
    paths: dict[str, str] = {}  # by fsid
    fsids: dict[str, str] = {}  # by path
    for export in exports:
        if (export.path, export.client) in clients:
            raise BadParameter("exports", f"{export.path} is exported to {export.client} twice")
        clients.add((export.path, export.client))
        if (other := paths.setdefault(export.fsid, export.path)) != export.path:
            raise BadParameter("exports", f"{other} and {export.path} have the same fsid")
        if fsids.setdefault(export.path, export.fsid) != export.fsid:
            raise BadParameter("exports", f"{export.path} is exported with two different fsids")
