"""Generates the `backend` section of haproxy.cfg for one pool, and the options of its servers.

Invariant: only a failed connection attempt is retried, so a request that a backend may have begun is never
sent to another one.
"""

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy import requests
from recovery_kits.haproxy.configuration.error_pages import error_page_directives, replacement_directives
from recovery_kits.haproxy.configuration.global_section import PEERS_SECTION
from recovery_kits.haproxy.configuration.health_check import check_directives
from recovery_kits.haproxy.limits import INITIAL_LIMIT
from recovery_kits.haproxy.quoting import quoted
from recovery_kits.haproxy.weights import weight_scale

_BALANCE = {
    "least-connections": "leastconn",
    "round-robin": "roundrobin",
    "client": "source",
    "first-alive": "roundrobin",  # Only the first server is active; the others are marked `backup`.
}
_AFFINITY_TIMEOUT_MS = 30 * 60_000  # The default lifetime of an entry in a stick table.
_MAX_ID = (1 << 20) - 1  # HAProxy's consistent hash ignores the higher bits of a server's ID.


@dataclass(frozen=True)
class Server:
    """One member of a pool as HAProxy knows it."""

    name: str
    at: HostPort
    weight: int
    options: str  # In the syntax of haproxy.cfg.


@dataclass(frozen=True)
class ServerList:
    """The servers of one pool. They can change without a reload, whereas `common_options` cannot."""

    settings: PoolTable
    servers: tuple[Server, ...]
    common_options: str

    @property
    def has_dynamic_cookies(self) -> bool:
        """Return whether HAProxy identifies each server by a cookie that it derives from the address."""
        return self.settings.affinity is not None and not self.settings.is_remembered


def backend_directives(pool: Pool, cookie: str, cluster: str) -> Iterator[str]:
    """Yield the directives of a pool's `backend` section, except for its servers."""
    yield from requests.admission_directives(pool)
    yield from _affinity(pool.settings, cookie, f"{cluster}/{pool.name}")
    yield from _settings(pool.settings)


def server_options(pool: PoolTable, *, is_first: bool) -> Iterator[str]:
    """Yield all options of one server except for its address and weight.

    The result is used both in haproxy.cfg and in the Runtime API's `add server`. That command ignores
    `default-server` and accepts only the keywords that section 9.3 of the management guide lists for it.
    It does not derive the options of the health check from the others, so `check-ssl` is explicit.
    """
    yield f"check inter {pool.check_interval_ms}ms fall {pool.check_fall} rise {pool.check_rise}"
    if pool.check_port is not None:
        yield f"port {pool.check_port}"
    # Failed connections mark a dead server down before a request runs out of retries.
    yield f"observe layer4 error-limit {pool.check_fall} on-error mark-down"
    if pool.cuts_sessions:
        yield "on-marked-down shutdown-sessions"
    if pool.http_version == "2":
        yield "proto h2 check-proto h2" if pool.checks_by == "http" else "proto h2"
    if pool.send_proxy is not None:
        yield f"{'send-proxy' if pool.send_proxy == 'v1' else 'send-proxy-v2'} check-send-proxy"
    if pool.requests_at_once is not None:
        yield f"maxconn {INITIAL_LIMIT if pool.requests_at_once == 'auto' else pool.requests_at_once}"
    yield from _tls_options(pool)
    if pool.slow_start_ms is not None:
        yield f"slowstart {pool.slow_start_ms}ms"
    if pool.balance == "first-alive" and not is_first:
        yield "backup"


def _tls_options(pool: PoolTable) -> Iterator[str]:
    if pool.tls_authority is not None:
        yield f"ssl check-ssl verify required ca-file {quoted(pool.tls_authority)}"
        if pool.tls_name is not None:
            yield f"verifyhost {pool.tls_name} sni str({pool.tls_name}) check-sni {pool.tls_name}"
        if pool.http_version == "2":
            yield "alpn h2"
        if pool.http_version == "2" or pool.checks_by == "grpc":
            yield "check-alpn h2"


def list_servers(pool: PoolTable) -> ServerList:
    """Return the server for each member of a pool. A DNS name has none until `member_names` resolves it."""
    members, scale = [member for member in pool.each_member() if not member.is_named], weight_scale(pool)
    first, other = (" ".join(server_options(pool, is_first=is_first)) for is_first in (True, False))
    ids = _stable_ids(member.name for member in members) if pool.balance == "client" else {}
    servers = list[Server]()
    for member in members:
        options = (other if servers else first) + (f" id {ids[member.name]}" if ids else "")
        servers.append(Server(member.name, member.at, member.weight * scale, options))
    return ServerList(pool, tuple(servers), first)


def server_directives(pool: PoolTable) -> Iterator[str]:
    """Yield the `server` line of each member of a pool."""
    for server in list_servers(pool).servers:
        yield f"server {quoted(server.name)} {quoted(server.at)} weight {server.weight} {server.options}"


def _stable_ids(names: Iterable[str]) -> dict[str, int]:
    """Derive a unique ID from each server's name.

    Consistent hashing places a server by its ID. HAProxy's own IDs depend on the order in which servers were
    added, so the nodes would send the same client to different servers.
    """
    names_by_id = dict[int, str]()
    for name in sorted(names):
        server_id = zlib.crc32(name.encode()) % _MAX_ID + 1
        while server_id in names_by_id:
            server_id = server_id % _MAX_ID + 1
        names_by_id[server_id] = name
    return {name: server_id for server_id, name in names_by_id.items()}


def _settings(pool: PoolTable) -> Iterator[str]:
    yield f"timeout connect {pool.connect_timeout_ms}ms"
    yield f"retries {2 * pool.check_fall}"  # This is enough to mark two dead servers down and reach a third.
    yield f"timeout server {pool.answer_within_ms}ms"
    yield f"timeout queue {pool.queue_within_ms}ms"
    yield from error_page_directives(pool)
    yield f"balance {_BALANCE[pool.balance]}"
    if pool.balance == "client":
        yield "hash-type consistent"  # When one backend fails, the clients of the others are not remapped.
    yield from check_directives(pool)
    if pool.replace_errors:
        yield from replacement_directives(pool)


def _affinity(pool: PoolTable, cookie: str, cookie_key: str) -> Iterator[str]:
    if pool.is_remembered:
        kind = "ipv6" if pool.affinity == "client" else "string len 128"
        expire_ms = pool.affinity_timeout_ms or _AFFINITY_TIMEOUT_MS
        yield f"stick-table type {kind} size 200k expire {expire_ms}ms peers {PEERS_SECTION}"
        if pool.affinity == "client":
            yield f"stick on src,ipmask({pool.affinity_mask or 32},{pool.affinity_mask_ipv6 or 128})"
        else:
            yield f"stick on req.cook({cookie})"
            yield f"stick store-response res.cook({cookie})"  # Learn the session cookie that a login sets.
    elif pool.affinity is not None:
        cookie_mode = "insert indirect nocache" if pool.affinity == "active" else "prefix"
        options = [f"attr {quoted(attribute)}" for attribute in pool.affinity_cookie_attributes]
        if pool.affinity_timeout_ms is not None:
            options.append(f"maxidle {pool.affinity_timeout_ms // 1_000}s")
        yield " ".join([f"cookie {cookie} {cookie_mode} dynamic", *options])
        yield f"dynamic-cookie-key {quoted(cookie_key)}"
