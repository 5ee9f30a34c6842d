"""What cluster.toml says of a load balancer; its pool has a table of its own, [pool.NAME]."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.schema.balancer_pools import Pool
from agent.config.toml.host_port import HostPort


@dataclass(frozen=True, kw_only=True)
class HaproxyParameters:
    """The `haproxy` kit's parameters."""

    listen: Annotated[
        tuple[HostPort, ...],
        Meta(
            description="Where clients connect: the virtual address with each port. 0.0.0.0 stands for all "
            "addresses of the node.",
            min_length=1,
        ),
    ]
    pool: Annotated[
        Pool, Meta(description="The pool whose members answer them, unless a rule names another pool.")
    ]
    certificates: Annotated[
        Path | None,
        Meta(
            description="A PEM file with certificate and key, or a folder of them: every port but 80 then "
            "speaks TLS. A renewed one is loaded within seconds."
        ),
    ] = None

    peer_port: Annotated[
        int,
        Meta(
            description="The TCP port by which the balancers tell each other, over TLS, which client is at "
            "which member: for `affinity` `passive` and `client`.",
            ge=1,
            le=65_535,
        ),
    ] = 7410
    lifecycle_hook: Annotated[
        Annotated[str, Meta(title="a hook's name", pattern=r"^[A-Za-z0-9_/-]{1,255}\Z")] | None,
        Meta(
            description="A hook of the pool's Auto Scaling group, for instances that terminate. This "
            "balancer completes it once the member is drained; give each balancer one of its own.",
            examples=["lb-web"],
        ),
    ] = None

    @property
    def has_peers(self) -> bool:
        """Do the balancers tell each other which client is at which member?"""
        return any(each.settings.is_remembered for each in self.pool.with_others)

    def __post_init__(self) -> None:
        if self.lifecycle_hook is not None and not any(each.settings.group for each in self.pool.with_others):
            raise BadParameter("lifecycle_hook", 'needs a pool with members_by = "group:NAME"')
        for each in self.listen:
            try:
                ip_address(each.host)
            except ValueError as problem:
                raise BadParameter(
                    "listen", f"write an address in place of the name {each.host}"
                ) from problem
        if len(set(self.listen)) < len(self.listen):
            raise BadParameter("listen", "an address and port is there twice; keep one of them")
