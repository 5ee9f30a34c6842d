"""The whole configuration, checked: what the core decides by, and what the runtime needs beside it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta

from agent.config.errors import BadParameter, Borne
from agent.config.schema.arbiter import ArbiterParameters
from agent.config.schema.console import ConsoleSetup
from agent.config.schema.fencing import FencingLevel
from agent.config.schema.health import HealthSetup
from agent.config.schema.notify import NotifySetup
from agent.config.schema.watchdog import WatchdogSetup
from agent.config.tables import Region
from agent.config.toml.host_port import HostPort
from agent.core.enums import OnAuthorityLost
from agent.core.ids import HierarchyId, NodeId, PathId, Tag
from agent.core.model import Cluster
from agent.pools.model import PoolSpec

Address = IPv4Address | IPv6Address
SelfFenceMeans = Literal["command", "reboot", "poweroff"]


@dataclass(frozen=True, kw_only=True)
class PathAddresses:
    """Where each node listens on one comm path: UDP heartbeats and TCP messages on the same port number."""

    name: PathId
    priority: int
    port: int
    addresses: Mapping[NodeId, Address]


@dataclass(frozen=True, kw_only=True)
class ResourceSetup:
    """A resource's kit and its parameters on each node that may run it (an instance of Kit.Parameters)."""

    tag: Tag
    kit: str
    parameters: Mapping[NodeId, Any]


@dataclass(frozen=True, kw_only=True)
class AwsSetup:
    """[aws]: how AWS is reached; credentials come from the instance role (or the environment)."""

    region: Annotated[
        Region | None, Meta(description="The region; else the instance's own, asked of IMDSv2.")
    ] = None
    connect_timeout_ms: Annotated[
        int, Meta(description="How long connecting to an API may take.", ge=100, le=60_000)
    ] = 1_000
    read_timeout_ms: Annotated[
        int, Meta(description="How long an API may take to answer.", ge=100, le=60_000)
    ] = 2_000
    announcements: Annotated[
        Literal["ask", "move"] | None,
        Meta(
            description="What to do about a reboot, a retirement or a Spot interruption that AWS announces: "
            '"ask" makes it a task, "move" moves its services away 15 min before. Without it '
            "the agent ignores them."
        ),
    ] = None


@dataclass(frozen=True, kw_only=True)
class SelfFenceTable:
    """[self_fence]"""

    command: Annotated[
        tuple[str, ...] | None,
        Meta(
            description="A program with its arguments (no shell), by absolute path, that is run again and "
            "again in place of a reboot or power-off: for containers and tests. Without it they go "
            "through /proc/sysrq-trigger, at once.",
            min_length=1,
        ),
    ] = None

    def __post_init__(self) -> None:
        if self.command and not self.command[0].startswith("/"):
            raise BadParameter(
                "command",
                f'write the program\'s absolute path such as "/sbin/reboot", not "{self.command[0]}"',
            )


@dataclass(frozen=True, kw_only=True)
class SelfFence:
    """What a node does when it must be harmless at once."""

    command: tuple[str, ...] | None = None
    on_authority_lost: OnAuthorityLost = OnAuthorityLost.REBOOT

    @property
    def order(self) -> tuple[SelfFenceMeans, ...]:
        """What is tried, the first first, and round and round."""
        if self.command:
            return ("command",)
        return ("poweroff", "reboot") if self.on_authority_lost is OnAuthorityLost.POWEROFF else ("reboot",)


@dataclass(frozen=True, kw_only=True)
class Config:
    """One checked configuration file."""

    source: Path
    text: str = field(repr=False)
    digest: str  # of what it says: comments, line ends and the order of keys don't count; 12 hex digits
    text_digest: str  # of the file as it is written, by which agents of version 0.1 compare
    cluster: Cluster
    key_file: Path
    paths: tuple[PathAddresses, ...]  # by priority
    resources: Mapping[Tag, ResourceSetup]
    aws: AwsSetup
    self_fence: SelfFence
    arbiter: ArbiterParameters | None = None
    former_arbiter: ArbiterParameters | None = None  # votes with it until all nodes have the new one
    fencing_levels: tuple[FencingLevel, ...] = ()  # the first tried first; `cluster.fencing` says what for
    watchdog: WatchdogSetup | None = None
    isolation_check: tuple[HostPort, ...] = ()
    notify: tuple[NotifySetup, ...] = ()  # in the order of the file
    console: ConsoleSetup | None = None  # None: on 127.0.0.1 alone
    pools: tuple[PoolSpec, ...] = ()  # that the cluster runs
    health: tuple[HealthSetup, ...] = ()
    guests: Mapping[NodeId, Mapping[PathId, Address]] = field(
        default_factory=dict
    )  # `agent.config.resolve.workers`
    compare: Mapping[HierarchyId, tuple[Path, ...]] = field(default_factory=dict)  # files, between its nodes
    after: Mapping[HierarchyId, tuple[HierarchyId, ...]] = field(
        default_factory=dict
    )  # `agent.config.resolve.start_order`
    notes: tuple[str, ...] = ()  # what is allowed but not wise, one sentence each
    borne: tuple[Borne, ...] = ()  # in force since before they were looked for; else they are refused

    @property
    def arbiters(self) -> tuple[ArbiterParameters, ...]:
        """Those that vote as one, in the order in which they are asked."""
        return tuple(each for each in (self.former_arbiter, self.arbiter) if each is not None)
