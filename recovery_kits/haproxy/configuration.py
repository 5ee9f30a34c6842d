"""HAProxy's configuration, written from cluster.toml. Pure.

Keeps:
- the same parameters give the same text on every node, and a cookie means the same member on all of them;
- whatever stands in the file is one word to HAProxy: nothing in it can become another directive.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from agent.config.schema.balancer_pools import Pool, PoolMember, PoolTable
from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy import requests
from recovery_kits.haproxy.limits import FIRST
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.quoting import quoted
from recovery_kits.haproxy.weights import scale

USER = "haproxy"  # as whom it serves, once it listens
REPLACED_ENDS_S = 60  # a worker that a reload has replaced, even if its connections don't end
_NOTHING = Path("/dev/null")
_PEERS = "kagemusha"  # the section's name
_PLAIN = 80  # the port that never speaks TLS
_BALANCE = {
    "least-connections": "leastconn",
    "round-robin": "roundrobin",
    "client": "source",
    "first-alive": "roundrobin",  # of one: the others are its backups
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
class ProxyPlace:
    """Where HAProxy runs, and for whom."""

    folder: Path  # of its own files
    frontend: str  # its resource's tag
    cluster: str = ""
    peers: Mapping[str, str] = field(default_factory=dict)  # the hierarchy's nodes -> address

    @property
    def configuration(self) -> Path:
        """What it was started with, or told to load."""
        return self.folder / "haproxy.cfg"

    @property
    def state(self) -> Path:
        """What the members were like before a reload."""
        return self.folder / "state"

    @property
    def key(self) -> Path:
        """Certificate and key by which the other nodes' balancers know this one."""
        return self.folder / "peer.pem"

    @property
    def trusted(self) -> Path:
        """The certificates of all of them."""
        return self.folder / "peers.pem"

    @property
    def rules(self) -> Path:
        """Which rules hold: a line for each."""
        return self.folder / "rules"

    @property
    def runtime(self) -> Path:
        """The socket by which it takes orders."""
        return self.folder / "orders"

    @property
    def master(self) -> Path:
        """The socket of the process that replaces the workers."""
        return self.folder / "master"


def write(parameters: HaproxyParameters, place: ProxyPlace, *, mark: str, with_files: bool = True) -> str:
    """The whole file. `mark` is what the running HAProxy then says of itself.

    Not `with_files`: it can be tried out where the kit has written nothing yet.
    """
    pool = parameters.pool.settings
    return "\n".join(
        [
            "# Written by Kagemusha from cluster.toml, and again at each change.",
            "global",
            *_indented(_global(place, mark)),
            "defaults",
            *_indented(_defaults(pool)),
            *(
                [f"peers {_PEERS}", *_indented(_peers(parameters, place, tls=with_files))]
                if parameters.has_peers
                else []
            ),
            f"frontend {place.frontend}",
            *_indented(_frontend(parameters, place.rules if with_files else _NOTHING)),
            *(line for each in parameters.pool.with_others for line in _pool(each, parameters, place)),
            "",
        ]
    )


def _indented(lines: Iterator[str]) -> Iterator[str]:
    return (f"    {line}" for line in lines)


def _global(place: ProxyPlace, mark: str) -> Iterator[str]:
    yield f"description {quoted(mark)}"
    yield f"stats socket {quoted(place.runtime)} mode 600 level admin expose-fd listeners"
    yield f"server-state-file {quoted(place.state)}"
    yield f"user {USER}"
    yield f"group {USER}"
    yield f"hard-stop-after {REPLACED_ENDS_S}s"


def _defaults(pool: PoolTable) -> Iterator[str]:
    yield f"mode {pool.protocol}"
    yield "timeout connect 1s"
    yield "timeout check 1s"
    yield "retries 2"
    yield "option redispatch 1"
    yield "load-server-state-from-file global"
    if pool.protocol == "http":
        yield "timeout http-request 10s"
        yield "option idle-close-on-response"  # else a reload cuts clients that are about to ask again
        yield "retry-on conn-failure empty-response"


def _peers(parameters: HaproxyParameters, place: ProxyPlace, *, tls: bool) -> Iterator[str]:
    if tls:
        how = f"ssl crt {quoted(place.key)} ca-file {quoted(place.trusted)} verify required"
        yield f"default-bind {how}"
        yield f"default-server {how}"
    for node, address in place.peers.items():
        yield f"peer {quoted(node)} {HostPort(address, parameters.peer_port)}"


def _frontend(parameters: HaproxyParameters, switches: Path) -> Iterator[str]:
    for each in parameters.listen:
        yield " ".join(["bind", str(each), "transparent", *_how(each, parameters.certificates)])
    pool = parameters.pool
    yield f"timeout client {max(each.settings.answer_within_ms for each in pool.with_others)}ms"
    if pool.settings.protocol == "http":
        yield from _error_pages(pool.settings)
        yield "option forwardfor"
        yield "http-request set-header X-Forwarded-Proto https if { ssl_fc }"
        yield "http-request deny deny_status 405 if { method TRACE CONNECT }"
        yield from requests.route(pool, switches)
        yield "http-request disable-l7-retry unless METH_GET"  # HAProxy's word for GET and HEAD
    for other in pool.others:
        yield f"use_backend {other.name} if {{ var(txn.pool) -m str {other.name} }}"
    yield f"default_backend {pool.name}"


def _how(at: HostPort, certificates: Path | None) -> Iterator[str]:
    if ":" in at.host:
        yield "v6only"
    if certificates is not None and at.port != _PLAIN:
        yield f"ssl crt {quoted(certificates)}"


def _pool(pool: Pool, parameters: HaproxyParameters, place: ProxyPlace) -> Iterator[str]:
    """Its sections."""
    given = pool.settings
    cookie = parameters.pool.cookie_of(pool)
    yield from requests.table(pool)
    yield f"backend {pool.name}"
    yield from _indented(requests.admit(pool))
    yield from _indented(_affinity(given, cookie, f"{place.cluster}/{pool.name}"))
    yield from _indented(_backend(given))


def _backend(pool: PoolTable) -> Iterator[str]:
    yield f"timeout server {pool.answer_within_ms}ms"
    yield f"timeout queue {pool.queue_within_ms}ms"
    yield from _error_pages(pool)
    yield f"balance {_BALANCE[pool.balance]}"
    if pool.balance == "client":
        yield "hash-type consistent"  # the clients of the others stay where they are
    yield from _check(pool)
    if pool.replace_errors:
        for status, file in pool.each_error_page().items():
            yield f"http-response return status {status} {_page(status, file)} if {{ status {status} }}"
    yield " ".join(["default-server", *_every_member(pool)])
    for place, member in enumerate(pool.each_member()):
        yield " ".join(
            [*_server(member, scale(pool)), *(["backup"] if place and pool.balance == "first-alive" else [])]
        )


def _error_pages(pool: PoolTable) -> Iterator[str]:
    for status, file in pool.each_error_page().items():
        yield f"http-error status {status} {_page(status, file)}"


def _page(status: int, file: Path) -> str:
    again = " hdr Retry-After 30" if status == _UNAVAILABLE else ""
    return f"content-type text/html file {quoted(file)} hdr Cache-Control no-store{again}"


def _affinity(pool: PoolTable, cookie: str, cookie_key: str) -> Iterator[str]:
    if pool.is_remembered:
        kind = "ipv6" if pool.affinity == "client" else "string len 128"
        yield f"stick-table type {kind} size 200k expire 30m peers {_PEERS}"
        if pool.affinity == "client":
            yield "stick on src"
        else:
            yield f"stick on req.cook({cookie})"
            yield f"stick store-response res.cook({cookie})"  # else no login would stay
    elif pool.affinity is not None:
        how = "insert indirect nocache" if pool.affinity == "active" else "prefix"
        yield f"cookie {cookie} {how} dynamic"
        yield f"dynamic-cookie-key {quoted(cookie_key)}"


def _check(pool: PoolTable) -> Iterator[str]:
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


def _every_member(pool: PoolTable) -> Iterator[str]:
    yield "check inter 2s fastinter 500ms fall 3 rise 2 on-marked-down shutdown-sessions"
    if pool.requests_at_once is not None:
        yield f"maxconn {FIRST if pool.requests_at_once == 'auto' else pool.requests_at_once}"
    if pool.tls_authority is not None:
        yield f"ssl verify required ca-file {quoted(pool.tls_authority)}"
        if pool.tls_name is not None:
            yield f"verifyhost {pool.tls_name} sni str({pool.tls_name}) check-sni {pool.tls_name}"
    if pool.slow_start_ms is not None:
        yield f"slowstart {pool.slow_start_ms}ms"


def _server(member: PoolMember, scaled: int) -> Iterator[str]:
    yield f"server {quoted(member.name)} {quoted(member.at)}"
    yield f"weight {member.weight * scaled}"
