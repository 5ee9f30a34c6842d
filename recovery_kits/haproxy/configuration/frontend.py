"""Generates the `frontend` section of haproxy.cfg, which accepts clients and selects their pool."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy.configuration.error_pages import error_page_directives
from recovery_kits.haproxy.configuration.rules import routing_directives
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.quoting import quoted

_PLAIN_HTTP_PORT = 80  # The port that never uses TLS.


def frontend_directives(
    parameters: HaproxyParameters, rules_map: Path, certificate_list: Path | None
) -> Iterator[str]:
    """Yield the directives of the `frontend` section. `rules_map` lists which rules are enabled."""
    for endpoint in parameters.listen:
        yield " ".join(["bind", str(endpoint), "transparent", *_bind_options(endpoint, certificate_list)])
    pool = parameters.pool
    yield f"timeout client {max(served.settings.answer_within_ms for served in pool.with_others)}ms"
    if pool.settings.protocol == "http":
        yield from error_page_directives(pool.settings)
        yield "option forwardfor"
        yield "http-request set-header X-Forwarded-Proto https if { ssl_fc }"
        yield "http-request deny deny_status 405 if { method TRACE CONNECT }"
        yield from routing_directives(pool, rules_map)
        yield "http-request disable-l7-retry unless METH_GET"  # METH_GET matches both GET and HEAD.
    for other in pool.others:
        yield f"use_backend {other.name} if {{ var(txn.pool) -m str {other.name} }}"
    yield f"default_backend {pool.name}"


def _bind_options(endpoint: HostPort, certificate_list: Path | None) -> Iterator[str]:
    if ":" in endpoint.host:
        yield "v6only"
    if certificate_list is not None and endpoint.port != _PLAIN_HTTP_PORT:
        yield f"ssl crt-list {quoted(certificate_list)}"
