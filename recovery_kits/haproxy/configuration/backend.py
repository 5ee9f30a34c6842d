"""Generates the `backend` section of haproxy.cfg for one pool, and the options of its servers."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy import requests
from recovery_kits.haproxy.configuration.error_pages import error_page_directives, error_page_options
from recovery_kits.haproxy.configuration.global_section import PEERS_SECTION
from recovery_kits.haproxy.limits import INITIAL_LIMIT
from recovery_kits.haproxy.quoting import quoted
from recovery_kits.haproxy.weights import weight_scale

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
    def cuts_sessions(self) -> bool:
        """Return whether HAProxy closes a server's connections when it goes down or enters maintenance."""
        return "on-marked-down shutdown-sessions" in self.common_options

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
    yield "check inter 2s fastinter 500ms fall 3 rise 2 on-marked-down shutdown-sessions"
    if pool.requests_at_once is not None:
        yield f"maxconn {INITIAL_LIMIT if pool.requests_at_once == 'auto' else pool.requests_at_once}"
    if pool.tls_authority is not None:
        yield f"ssl check-ssl verify required ca-file {quoted(pool.tls_authority)}"
        if pool.tls_name is not None:
            yield f"verifyhost {pool.tls_name} sni str({pool.tls_name}) check-sni {pool.tls_name}"
    if pool.slow_start_ms is not None:
        yield f"slowstart {pool.slow_start_ms}ms"
    if pool.balance == "first-alive" and not is_first:
        yield "backup"


def list_servers(pool: PoolTable) -> ServerList:
    """Return the server for each member of a pool."""
    members, scale = pool.each_member(), weight_scale(pool)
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
    yield f"timeout server {pool.answer_within_ms}ms"
    yield f"timeout queue {pool.queue_within_ms}ms"
    yield from error_page_directives(pool)
    yield f"balance {_BALANCE[pool.balance]}"
    if pool.balance == "client":
        yield "hash-type consistent"  # When one backend fails, the clients of the others are not remapped.
    yield from _health_check(pool)
    if pool.replace_errors:
        for status, file in pool.each_error_page().items():
            yield (
                f"http-response return status {status} {error_page_options(status, file)} "
                f"if {{ status {status} }}"
            )


def _affinity(pool: PoolTable, cookie: str, cookie_key: str) -> Iterator[str]:
    if pool.is_remembered:
        kind = "ipv6" if pool.affinity == "client" else "string len 128"
        yield f"stick-table type {kind} size 200k expire 30m peers {PEERS_SECTION}"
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
