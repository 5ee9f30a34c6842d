"""What a kit is. The agent calls it, one action at a time for each resource.

A kit's invariants:
- every method is idempotent and may be cut short (cancelled) at any await and called again;
- `remove` returns only when the resource is certainly inactive on this node, and needs no network;
- a method returns or raises `KitError`; `Unanswered` (a KitError) says that nobody could tell:
  an API, IMDS or the network didn't answer. That is an alarm, never a reason to move a service;
- it doesn't choose nodes, retry for ever, keep time limits (the agent does), or block the event loop.
"""

from __future__ import annotations

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Any, ClassVar, Generic, Literal, TypeVar

from agent.core.enums import Health, Holds
from agent.core.ids import FOREVER
from agent.core.model import Limits, Thing
from recovery_kits.sdk.object_names import address_in_vpc, address_on_node, device_itself, device_on_node
from recovery_kits.sdk.replicas import NOT_REPLICATED, NotAgreed, Replicas
from recovery_kits.sdk.results import (
    EVERY_PART,
    Check,
    CommandFailed,
    Finding,
    KitError,
    NotShownYet,
    Part,
    Unanswered,
    WorksInPart,
)
from recovery_kits.sdk.tools import ALWAYS, Authority, Aws, Ec2, Group, Identity, PoolEvent, Run, Site, Tools

__all__ = [  # all that a kit's author needs, from one place
    "ALWAYS",
    "EVERY_PART",
    "FOREVER",
    "NOT_REPLICATED",
    "Authority",
    "Aws",
    "Check",
    "CommandFailed",
    "Ec2",
    "Finding",
    "Group",
    "Health",
    "Holds",
    "Identity",
    "Kit",
    "KitError",
    "Limits",
    "NotAgreed",
    "NotShownYet",
    "Part",
    "Permission",
    "PoolEvent",
    "Replicas",
    "Run",
    "Same",
    "Service",
    "Site",
    "Thing",
    "Tools",
    "Unanswered",
    "WorksInPart",
    "address_in_vpc",
    "address_on_node",
    "device_itself",
    "device_on_node",
]

P = TypeVar("P")
Service = Literal[
    "ec2", "route53", "elbv2", "autoscaling", "dynamodb", "s3", "sts", "sns", "ses", "cloudwatch"
]  # of AWS


@dataclass(frozen=True)
class Same:
    """Something that has to be the same on every node that may run a resource."""

    kind: Literal["file", "program", "user", "group"]  # by its contents, its package's version, its number
    name: str  # a path, or the name of a user or group


@dataclass(frozen=True, kw_only=True)
class Permission:
    """A statement of the IAM policy that a node's role needs for one resource of one kit."""

    why: str  # the statement's id: letters and digits only, e.g. "RouteVip"
    actions: tuple[str, ...]  # "ec2:ReplaceRoute"
    # ARNs, in which {partition}, {region} and {account} stand for the cluster's own; "*" only where the
    # action knows no resources, as most of EC2's Describe… do.
    resources: tuple[str, ...] = ("*",)
    conditions: Mapping[str, Mapping[str, str | tuple[str, ...]]] = field(  # operator -> key -> value(s)
        default_factory=dict
    )


class Kit(ABC, Generic[P]):
    """One resource on this node."""

    kind: ClassVar[str]  # "ip": the `kit = …` of the TOML
    summary: ClassVar[str]  # one line for people
    Parameters: ClassVar[
        type[Any]
    ]  # frozen keyword-only dataclass; see agent.config.toml.reader for its types
    aws_services: ClassVar[tuple[Service, ...]] = ()  # the agent loads their clients before it is urgent
    reasserts: ClassVar[bool] = False  # True: a former owner's late call may undo it; see `reassert`
    replicated: ClassVar[bool] = False  # True: each node has a copy of its data; see `Replicas`
    is_application: ClassVar[bool] = True  # False: a mount or the like, which alone is no instance of a pool
    by_limits: ClassVar[bool] = False  # True: it plans by `tools.limits`, and is made anew when they change
    brings: ClassVar[tuple[Part, ...]] = EVERY_PART  # what is on a node only while this is in service
    looks_at: ClassVar[tuple[Part, ...]] = EVERY_PART  # what `validate` can't judge before it is there
    default_check_interval_ms: ClassVar[int] = 10_000  # where the TOML has no check_interval

    def __init__(self, parameters: P, tools: Tools) -> None:
        self.parameters, self.tools = parameters, tools

    @classmethod
    def can_check(cls, parameters: P) -> bool:  # noqa: ARG003 (most kits always can)
        """False where nothing can tell whether it is in service (a script without quickCheck)."""
        return True

    @classmethod
    def can_recover(cls, parameters: P) -> bool:  # noqa: ARG003 (most kits always can)
        """False where nothing can repair it in place: `recover` isn't called, a failure is a failover."""
        return True

    @classmethod
    def may_lose(cls, parameters: P) -> str:  # noqa: ARG003 (most kits lose nothing)
        """What a takeover from a lost owner may cost, for the alarm; "": nothing that was acknowledged."""
        return ""

    @classmethod
    def notes(cls, parameters: P) -> Sequence[str]:  # noqa: ARG003 (most have none)
        """What is allowed in the configuration but not wise, one sentence each; `kage check` shows it."""
        return ()

    @classmethod
    def answers_on(cls, parameters: P) -> Sequence[IPv4Address | IPv6Address]:  # noqa: ARG003
        """The virtual addresses that the node has by it."""
        return ()

    @classmethod
    def leads(cls, parameters: P) -> Sequence[IPv4Network | IPv6Network]:  # noqa: ARG003
        """Whose packets come to the node by it; another resource answers on them."""
        return ()

    @classmethod
    def touches(cls, parameters: P) -> Sequence[Thing]:
        """What it changes outside the agent; two resources of any names and kits that name the same collide.

        Name what there is once, and nothing that others may use beside it. `local`: each node has its own.
        Default: the kind with all its parameters, once in the cluster.
        """
        fields = dataclasses.fields(parameters) if dataclasses.is_dataclass(parameters) else ()
        given = ", ".join(f"{each.name} {getattr(parameters, each.name)}" for each in fields)
        return (Thing(f"{cls.kind} with {given}" if given else cls.kind),)

    async def touches_here(self) -> Sequence[Thing]:
        """The same by names that only this host or AWS can tell: what has several, has one here.

        Changes nothing; raises KitError where nobody can tell.
        """
        return self.touches(self.parameters)

    @classmethod
    def permissions(cls, parameters: P) -> Sequence[Permission]:  # noqa: ARG003 (most kits need none)
        """What AWS must allow the node's role for it: for `validate` and every action, nothing else."""
        return ()

    @abstractmethod
    async def restore(self) -> None:
        """Bring it in service here; in service already is success."""

    @abstractmethod
    async def remove(self) -> None:
        """Take it out of service here; returns only when it is certainly inactive."""

    async def force_remove(self) -> None:
        """The last try after `remove` failed, by rougher means; default: `remove` again."""
        await self.remove()

    @abstractmethod
    async def quick_check(self) -> Check:
        """Look whether it is in service here and works; cheap, and changes nothing."""

    async def recover(self) -> None:
        """Repair it in place; default: remove, then restore."""
        await self.remove()
        await self.restore()

    async def reassert(self) -> None:
        """Say once more what another node's late call may have undone; only where `reasserts`."""
        await self.restore()

    async def attend(self) -> None:
        """Look after it for as long as it is in service here, until cancelled: then all is left as it is.

        Runs beside `quick_check`, and beside no action that changes the resource. It may return early; when
        it raises it is begun again after a pause. Default: there is nothing to look after.
        """

    async def stand_by(self) -> None:
        """The same for as long as it is certainly out of service here: a copy that another node fills."""

    async def withdraw(self) -> None:
        """End what `attend` and `stand_by` left running: it is out of service, and not this node's any more.

        It is cancelled if the resource comes back with this kit. If the resource is deleted while the agent
        is stopped, the next agent calls this method on a new instance of the kit.
        """

    async def reach(self) -> Mapping[str, bool]:
        """Which of the targets that it needs this node reaches, by their names; default: it has none.

        Asked each second on every node that may run it, in service or not: one that reaches more takes it
        over (agent/core/policy/reachability.py). Names are alike on all nodes. Raises KitError where nobody
        can tell.
        """
        return {}

    def processes(self) -> Collection[int]:
        """The application's, as far as that is known without asking anybody; asked after each action.

        If one of them is killed, `quick_check` is called at once.
        """
        return self.tools.group.processes() if self.tools.group is not None else ()

    def details(self) -> Mapping[str, Any]:
        """What people may want to know of it beyond its state: plain data, from memory; default: nothing."""
        return {}

    async def control(self, verb: str, arguments: Mapping[str, str]) -> str:  # noqa: ARG002
        """Do what an operator asks of this kit alone, and say what was done; KitError if it can't be done."""
        raise self.error(verb, f"the kit {self.kind} has nothing of that name")

    async def validate(self) -> list[Finding]:
        """Find in advance what would fail; changes nothing."""
        return []

    async def relies_on(self) -> Sequence[Same]:
        """What a standby needs to be as good as this node; asked every few minutes where it is in service."""
        return ()

    def error(self, action: str, reason: str, *, missing: bool = False, everywhere: bool = False) -> KitError:
        """The KitError of this resource."""
        return KitError(self.tools.tag, action, reason, missing=missing, everywhere=everywhere)

    def unanswered(self, action: str, reason: str) -> Unanswered:
        """The Unanswered of this resource."""
        return Unanswered(self.tools.tag, action, reason)
