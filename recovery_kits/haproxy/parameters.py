"""The `haproxy` kit's parameters in cluster.toml. The backends are configured separately, in [pool.NAME]."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.schema.balancer_pools import Line, Pool
from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy.raw_lines import check_raw_lines

OLD_WORKER_TIMEOUT_S = 3_600  # The default of `reload_grace`.


@dataclass(frozen=True, kw_only=True)
class HaproxyParameters:
    """The `haproxy` kit's parameters."""

    listen: Annotated[
        tuple[HostPort, ...],
        Meta(
            description="The addresses on which the load balancer accepts clients: the virtual IP address "
            "with each port. Use 0.0.0.0 for all addresses of the node.",
            min_length=1,
        ),
    ]
    pool: Annotated[
        Pool,
        Meta(description="The pool whose backends serve the requests, unless a rule selects another pool."),
    ]
    certificates: Annotated[
        Path | None,
        Meta(
            description="A PEM file with a certificate and its private key, or a directory of such files. If "
            "this is set, every port except 80 uses TLS. A renewed certificate is loaded within seconds."
        ),
    ] = None
    reload_grace_ms: Annotated[
        int,
        Meta(
            description="How long open connections, such as WebSockets and downloads, may continue after a "
            "change that reloads HAProxy, or after their backend is removed from the pool.",
            ge=1_000,
            le=7 * 86_400_000,
        ),
    ] = OLD_WORKER_TIMEOUT_S * 1_000
    peer_port: Annotated[
        int,
        Meta(
            description="The TCP port on which the load balancers of the nodes synchronize their "
            "client-to-backend mappings over TLS. It is used only if `affinity` is `passive` or `client`.",
            ge=1,
            le=65_535,
        ),
    ] = 7410
    lifecycle_hook: Annotated[
        Annotated[str, Meta(title="a lifecycle hook name", pattern=r"^[A-Za-z0-9_/-]{1,255}\Z")] | None,
        Meta(
            description="The name of a termination lifecycle hook of the pool's Auto Scaling group. The load "
            "balancer completes the hook once the instance's backend is drained. Give each load balancer "
            "its own hook.",
            examples=["lb-web"],
        ),
    ] = None
    raw: Annotated[
        tuple[Line, ...],
        Meta(
            description="Extra lines for HAProxy's configuration. Each starts with its section: `global:`, "
            "`frontend:`, `backend:` for all pools, or `backend POOL:` for one. HAProxy validates them in "
            "`kage check` and before a change is applied.",
            examples=[["global: maxconn 20000", "backend: compression algo gzip"]],
        ),
    ] = ()

    @property
    def has_peers(self) -> bool:
        """Return whether the nodes' load balancers must synchronize their client-to-backend mappings."""
        return any(pool.settings.is_remembered for pool in self.pool.with_others)

    def __post_init__(self) -> None:
        check_raw_lines(self.raw, [pool.name for pool in self.pool.with_others])
        if self.lifecycle_hook is not None and not any(pool.settings.group for pool in self.pool.with_others):
            raise BadParameter("lifecycle_hook", 'requires a pool with members_by = "group:NAME"')
        for endpoint in self.listen:
            try:
                ip_address(endpoint.host)
            except ValueError as error:
                raise BadParameter(
                    "listen", f"expected an IP address, but got the host name {endpoint.host}"
                ) from error
        if len(set(self.listen)) < len(self.listen):
            raise BadParameter("listen", "the same address and port is listed twice. Remove the duplicate.")
