"""Generates haproxy.cfg from the settings in cluster.toml, without any I/O.

A pool becomes a `backend` section in HAProxy, and each of the pool's backends becomes a `server` line.

Invariants:
- The same parameters produce the same text on every node, so an affinity cookie identifies the same backend
  on all nodes.
- A value from cluster.toml is always a single argument to HAProxy and cannot inject another directive.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from agent.config.schema.balancer_pools import Pool, PoolMember, PoolTable
from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy import requests
from recovery_kits.haproxy.limits import INITIAL_LIMIT
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.quoting import quoted
from recovery_kits.haproxy.weights import weight_scale

USER = "haproxy"  # The user and group to which HAProxy drops privileges after it has bound its ports.
OLD_WORKER_TIMEOUT_S = (
    60  # After a reload, an old worker process exits after this time, even with connections.
)
_EMPTY_FILE = Path("/dev/null")
_PEERS_SECTION = "kagemusha"  # The name of the `peers` section.
_PLAIN_HTTP_PORT = 80  # The port that never uses TLS.
_BALANCE = {
    "least-connections": "leastconn",
    "round-robin": "roundrobin",
    "client": "source",
    "first-alive": "roundrobin",  # Only the first server is active; the others are marked `backup`.
}
_CHECKS = {
    "ldap": "ldap-check",
    "mysql": "mysql-check",
    "pgsql": "pgsql-check",
    "redis": "redis-check",
    "smtp": "smtpchk",
}
_UNAVAILABLE = 503


@dataclass(frozen=True)
class ProxyInstance:
    """The file paths and cluster identity of one HAProxy instance on this node."""

    directory: Path  # The directory for this instance's generated files and sockets.
    frontend: str  # The name of the frontend, which is the resource's tag.
    cluster: str = ""
    peers: Mapping[str, str] = field(default_factory=dict)  # The address of each node of the hierarchy.

    @property
    def configuration(self) -> Path:
        """Return the path of the generated HAProxy configuration file."""
        return self.directory / "haproxy.cfg"

    @property
    def state(self) -> Path:
        """Return the path of the server state file, which preserves the backends' states across a reload."""
        return self.directory / "state"

    @property
    def peer_key(self) -> Path:
        """Return the path of the certificate and key with which this HAProxy authenticates to its peers."""
        return self.directory / "peer.pem"

    @property
    def trusted_peers(self) -> Path:
        """Return the path of the certificates that this HAProxy accepts from its peers on other nodes."""
        return self.directory / "peers.pem"

    @property
    def rules(self) -> Path:
        """Return the path of the HAProxy map file that lists each rule as "on" or "off"."""
        return self.directory / "rules"

    @property
    def admin_socket(self) -> Path:
        """Return the path of the admin socket for HAProxy's Runtime API."""
        return self.directory / "orders"

    @property
    def master_socket(self) -> Path:
        """Return the path of the socket of HAProxy's master process, which performs reloads."""
        return self.directory / "master"


def render_config(
    parameters: HaproxyParameters, instance: ProxyInstance, *, fingerprint: str, with_files: bool = True
) -> str:
    """Return the complete text of haproxy.cfg.

    `fingerprint` is written as the `description`, which the running HAProxy reports in `show info`. If
    `with_files` is False, the text does not refer to the kit's generated files, so it can be validated before
    they exist.
    """
    pool = parameters.pool.settings
    return "\n".join(
        [
            "# Written by Kagemusha from cluster.toml, and again at each change.",
            "global",
            *_indented(_global(instance, fingerprint)),
            "defaults",
            *_indented(_defaults(pool)),
            *(
                [f"peers {_PEERS_SECTION}", *_indented(_peers(parameters, instance, tls=with_files))]
                if parameters.has_peers
                else []
            ),
            f"frontend {instance.frontend}",
            *_indented(_frontend(parameters, instance.rules if with_files else _EMPTY_FILE)),
            *(
                line
                for served in parameters.pool.with_others
                for line in _pool_sections(served, parameters, instance)
            ),
            "",
        ]
    )


def _indented(lines: Iterator[str]) -> Iterator[str]:
    return (f"    {line}" for line in lines)


def _global(instance: ProxyInstance, fingerprint: str) -> Iterator[str]:
    yield f"description {quoted(fingerprint)}"
    yield f"stats socket {quoted(instance.admin_socket)} mode 600 level admin expose-fd listeners"
    yield f"server-state-file {quoted(instance.state)}"
    yield f"user {USER}"
    yield f"group {USER}"
    yield f"hard-stop-after {OLD_WORKER_TIMEOUT_S}s"


def _defaults(pool: PoolTable) -> Iterator[str]:
    yield f"mode {pool.protocol}"
    yield "timeout connect 1s"
    yield "timeout check 1s"
    yield "retries 2"
    yield "option redispatch 1"
    yield "load-server-state-from-file global"
    if pool.protocol == "http":
        yield "timeout http-request 10s"
        # Otherwise a reload closes idle keep-alive connections just as their clients reuse them.
        yield "option idle-close-on-response"
        yield "retry-on conn-failure empty-response"


def _peers(parameters: HaproxyParameters, instance: ProxyInstance, *, tls: bool) -> Iterator[str]:
    if tls:
        tls_options = (
            f"ssl crt {quoted(instance.peer_key)} ca-file {quoted(instance.trusted_peers)} verify required"
        )
        yield f"default-bind {tls_options}"
        yield f"default-server {tls_options}"
    for node, address in instance.peers.items():
        yield f"peer {quoted(node)} {HostPort(address, parameters.peer_port)}"


def _frontend(parameters: HaproxyParameters, rules_map: Path) -> Iterator[str]:
    for endpoint in parameters.listen:
        yield " ".join(
            ["bind", str(endpoint), "transparent", *_bind_options(endpoint, parameters.certificates)]
        )
    pool = parameters.pool
    yield f"timeout client {max(served.settings.answer_within_ms for served in pool.with_others)}ms"
    if pool.settings.protocol == "http":
        yield from _error_pages(pool.settings)
        yield "option forwardfor"
        yield "http-request set-header X-Forwarded-Proto https if { ssl_fc }"
        yield "http-request deny deny_status 405 if { method TRACE CONNECT }"
        yield from requests.routing_directives(pool, rules_map)
        yield "http-request disable-l7-retry unless METH_GET"  # METH_GET matches both GET and HEAD.
    for other in pool.others:
        yield f"use_backend {other.name} if {{ var(txn.pool) -m str {other.name} }}"
    yield f"default_backend {pool.name}"


def _bind_options(endpoint: HostPort, certificates: Path | None) -> Iterator[str]:
    if ":" in endpoint.host:
        yield "v6only"
    if certificates is not None and endpoint.port != _PLAIN_HTTP_PORT:
        yield f"ssl crt {quoted(certificates)}"


def _pool_sections(pool: Pool, parameters: HaproxyParameters, instance: ProxyInstance) -> Iterator[str]:
    """Yield the HAProxy sections for one pool: its request class counters, if any, and its `backend`."""
    settings = pool.settings
    cookie = parameters.pool.cookie_of(pool)
    yield from requests.counter_section(pool)
    yield f"backend {pool.name}"
    yield from _indented(requests.admission_directives(pool))
    yield from _indented(_affinity(settings, cookie, f"{instance.cluster}/{pool.name}"))
    yield from _indented(_backend(settings))


def _backend(pool: PoolTable) -> Iterator[str]:
    yield f"timeout server {pool.answer_within_ms}ms"
    yield f"timeout queue {pool.queue_within_ms}ms"
    yield from _error_pages(pool)
    yield f"balance {_BALANCE[pool.balance]}"
    if pool.balance == "client":
        yield "hash-type consistent"  # When one backend fails, the clients of the others are not remapped.
    yield from _health_check(pool)
    if pool.replace_errors:
        for status, file in pool.each_error_page().items():
            yield (
                f"http-response return status {status} {_error_page_options(status, file)} "
                f"if {{ status {status} }}"
            )
    yield " ".join(["default-server", *_default_server_options(pool)])
    for position, backend in enumerate(pool.each_member()):
        yield " ".join(
            [
                *_server(backend, weight_scale(pool)),
                *(["backup"] if position and pool.balance == "first-alive" else []),
            ]
        )


def _error_pages(pool: PoolTable) -> Iterator[str]:
    for status, file in pool.each_error_page().items():
        yield f"http-error status {status} {_error_page_options(status, file)}"


def _error_page_options(status: int, file: Path) -> str:
    retry_header = " hdr Retry-After 30" if status == _UNAVAILABLE else ""
    return f"content-type text/html file {quoted(file)} hdr Cache-Control no-store{retry_header}"


def _affinity(pool: PoolTable, cookie: str, cookie_key: str) -> Iterator[str]:
    if pool.is_remembered:
        kind = "ipv6" if pool.affinity == "client" else "string len 128"
        yield f"stick-table type {kind} size 200k expire 30m peers {_PEERS_SECTION}"
        if pool.affinity == "client":
            yield "stick on src"
        else:
            yield f"stick on req.cook({cookie})"
            yield f"stick store-response res.cook({cookie})"  # Learn the session cookie that a login sets.
    elif pool.affinity is not None:
        cookie_mode = "insert indirect nocache" if pool.affinity == "active" else "prefix"
        yield f"cookie {cookie} {cookie_mode} dynamic"
        yield f"dynamic-cookie-key {quoted(cookie_key)}"


def _health_check(pool: PoolTable) -> Iterator[str]:
    if pool.checks_by != "http":
        if pool.checks_by in _CHECKS:
            user = "" if pool.check_user is None else f" user {pool.check_user}"
            yield f"option {_CHECKS[pool.checks_by]}{user}"
        return
    yield "option httpchk"
    body = "" if pool.check_body is None else f" body {quoted(pool.check_body)}"
    host = "" if pool.check_host is None else f" ver HTTP/1.1 hdr Host {pool.check_host}"
    yield f"http-check send meth {'POST' if body else 'GET'} uri {quoted(pool.check_path)}{host}{body}"
    yield "http-check expect status 200-399"
    if pool.check_closing is not None:
        yield f"http-check expect error-status L7OKC ! rstring {quoted(pool.check_closing)}"
    if pool.check_expect is not None:
        yield f"http-check expect rstring {quoted(pool.check_expect)}"


def _default_server_options(pool: PoolTable) -> Iterator[str]:
    yield "check inter 2s fastinter 500ms fall 3 rise 2 on-marked-down shutdown-sessions"
    if pool.requests_at_once is not None:
        yield f"maxconn {INITIAL_LIMIT if pool.requests_at_once == 'auto' else pool.requests_at_once}"
    if pool.tls_authority is not None:
        yield f"ssl verify required ca-file {quoted(pool.tls_authority)}"
        if pool.tls_name is not None:
            yield f"verifyhost {pool.tls_name} sni str({pool.tls_name}) check-sni {pool.tls_name}"
    if pool.slow_start_ms is not None:
        yield f"slowstart {pool.slow_start_ms}ms"


def _server(backend: PoolMember, weight_factor: int) -> Iterator[str]:
    yield f"server {quoted(backend.name)} {quoted(backend.at)}"
    yield f"weight {backend.weight * weight_factor}"
