"""Generates the `backend` section of haproxy.cfg for one pool, and the options of its servers."""

from __future__ import annotations

from collections.abc import Iterator

from agent.config.schema.balancer_pools import Pool, PoolTable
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


def backend_directives(pool: Pool, cookie: str, cluster: str) -> Iterator[str]:
    """Yield the directives of a pool's `backend` section, except for its servers."""
    yield from requests.admission_directives(pool)
    yield from _affinity(pool.settings, cookie, f"{cluster}/{pool.name}")
    yield from _settings(pool.settings)


def server_options(pool: PoolTable, *, is_first: bool) -> Iterator[str]:
    """Yield all options of one server except for its address and weight.

    The result is used both in haproxy.cfg and in the Runtime API's `add server`. That command ignores
    `default-server` and accepts only the keywords that section 9.3 of the management guide lists for it.
    """
    yield "check inter 2s fastinter 500ms fall 3 rise 2 on-marked-down shutdown-sessions"
    if pool.requests_at_once is not None:
        yield f"maxconn {INITIAL_LIMIT if pool.requests_at_once == 'auto' else pool.requests_at_once}"
    if pool.tls_authority is not None:
        yield f"ssl verify required ca-file {quoted(pool.tls_authority)}"
        if pool.tls_name is not None:
            yield f"verifyhost {pool.tls_name} sni str({pool.tls_name}) check-sni {pool.tls_name}"
    if pool.slow_start_ms is not None:
        yield f"slowstart {pool.slow_start_ms}ms"
    if pool.balance == "first-alive" and not is_first:
        yield "backup"


def server_directives(pool: PoolTable) -> Iterator[str]:
    """Yield the `server` line of each member of a pool."""
    scale = weight_scale(pool)
    for position, member in enumerate(pool.each_member()):
        options = " ".join(server_options(pool, is_first=not position))
        yield f"server {quoted(member.name)} {quoted(member.at)} weight {member.weight * scale} {options}"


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
