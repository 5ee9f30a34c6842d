"""The `haproxy` kit's parameters in cluster.toml. The backends are configured separately, in [pool.NAME]."""

from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.schema.balancer_pools import Line, Pool
from agent.config.toml.host_port import HostPort, parse_host_port
from recovery_kits.haproxy.gateways.settings import check_self_balancing
from recovery_kits.haproxy.raw_lines import check_raw_lines

OLD_WORKER_TIMEOUT_S = 3_600  # The default of `reload_grace`.


@dataclass(frozen=True, kw_only=True)
class HaproxyParameters:
    """The `haproxy` kit's parameters."""

    listen: Annotated[
        tuple[Annotated[HostPort, Meta(examples=["10.1.0.10:80", "[fd00::10]:80"])], ...],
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
    http2: Annotated[
        bool,
        Meta(
            description="Whether clients of an HTTP pool may use HTTP/2, which gRPC requires. It is "
            "negotiated on TLS ports, and accepted with prior knowledge (h2c) on the others.",
        ),
    ] = True
    redirect_to_https: Annotated[
        bool,
        Meta(
            description="Whether plain HTTP requests are redirected to HTTPS with status 308. The host, path "
            "and query are kept.",
        ),
    ] = False
    trusted_proxies: Annotated[
        tuple[IPv4Network | IPv6Network, ...],
        Meta(
            description="The networks of HTTP proxies in front of the load balancer, such as a CDN. Their "
            "`X-Forwarded-For` header identifies the client. Forwarding headers from other sources are "
            "removed. If this is empty, the agent's environment variable `KAGE_TRUSTED_PROXIES` applies.",
        ),
    ] = ()
    proxy_protocol_from: Annotated[
        tuple[IPv4Network | IPv6Network, ...],
        Meta(
            description="The networks whose connections must begin with a PROXY protocol header, version 1 "
            "or 2, which identifies the client. Other sources connect without one.",
        ),
    ] = ()
    access_log: Annotated[
        Literal["all", "errors", "off"],
        Meta(
            description="The requests that are logged. `errors` selects those that failed, were retried or "
            "received a 5xx status.",
        ),
    ] = "all"
    access_log_to: Annotated[
        str,
        Meta(
            title="the path of a syslog socket, or an IP address and UDP port,",
            description="The syslog socket or UDP syslog server that receives the access log. The default "
            "is the systemd journal.",
            pattern=r"^(/[A-Za-z0-9_./-]{1,96}|[0-9.]+:[0-9]+|\[[0-9A-Fa-f:]+\]:[0-9]+)\Z",
            examples=["10.0.0.9:514"],
            extra={"safe": True},
        ),
    ] = "/dev/log"
    reload_grace_ms: Annotated[
        int,
        Meta(
            description="How long open connections, such as WebSockets and downloads, may continue after a "
            "change that reloads HAProxy, or after their backend is removed from the pool.",
            ge=1_000,
            le=7 * 86_400_000,
        ),
    ] = OLD_WORKER_TIMEOUT_S * 1_000
    move_drain_timeout_ms: Annotated[
        int,
        Meta(
            description="How long a planned move or stop waits for slow requests and TCP connections to "
            "finish. New clients are served meanwhile.",
            ge=0,
            le=120_000,
        ),
    ] = 30_000
    move_pause_timeout_ms: Annotated[
        int,
        Meta(
            description="How long a planned move or stop then delays new connections, so that the remaining "
            "requests can finish. This requires nftables.",
            ge=0,
            le=30_000,
        ),
    ] = 2_000
    self_balancing: Annotated[
        bool,
        Meta(
            description="Whether the owner spreads the connections over the HAProxy of every node of the "
            "hierarchy, itself included. This requires IPv4, nftables, and UDP port 7411 between the nodes.",
            extra={"same_on_all_nodes": True},
        ),
    ] = False
    peer_port: Annotated[
        int,
        Meta(
            description="The TCP port on which the load balancers of the nodes synchronize their "
            "client-to-backend mappings over TLS. It is used only if `affinity` is `passive` or `client`.",
            ge=1,
            le=65_535,
            extra={"same_on_all_nodes": True},
        ),
    ] = 7410
    lifecycle_hook: Annotated[
        Annotated[str, Meta(title="a lifecycle hook name", pattern=r"^[A-Za-z0-9_/-]{1,255}\Z")] | None,
        Meta(
            description="The name of a termination lifecycle hook of the pool's Auto Scaling group. The load "
            "balancer completes the hook once the instance's backend is drained. Give each load balancer "
            "its own hook.",
            examples=["lb-web"],
            extra={"safe": True},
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

    @property
    def tcp_endpoints(self) -> tuple[HostPort, ...]:
        """Return the endpoints on which HAProxy listens. It has none for a UDP pool."""
        return () if self.pool.settings.protocol == "udp" else self.listen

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
        self._check_client_settings()
        if self.self_balancing:
            check_self_balancing(self.listen, self.pool)

    def _check_client_settings(self) -> None:
        for key in ("redirect_to_https", "trusted_proxies"):
            if getattr(self, key) and self.pool.settings.protocol != "http":
                raise BadParameter(key, 'this setting requires a pool with protocol = "http"')
        if self.redirect_to_https and self.certificates is None and not self.trusted_proxies:
            raise BadParameter(
                "redirect_to_https",
                "every request would be redirected, because the load balancer does not serve HTTPS. Set "
                "certificates, or set trusted_proxies if a proxy terminates TLS.",
            )
        if not self.access_log_to.startswith("/"):
            try:
                parse_host_port(self.access_log_to)
            except ValueError as error:
                raise BadParameter("access_log_to", str(error)) from error
