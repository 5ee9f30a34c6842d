"""Generates the `frontend` section of haproxy.cfg, which accepts clients and selects their pool."""

from collections.abc import Iterator
from pathlib import Path

from agent.config.schema.rules import REJECTED_METHODS
from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy.configuration.access_log import access_log_directives
from recovery_kits.haproxy.configuration.error_pages import error_page_directives
from recovery_kits.haproxy.configuration.forwarding import forwarding_directives, proxy_protocol_directives
from recovery_kits.haproxy.configuration.rules import backend_selection, routing_directives
from recovery_kits.haproxy.gateways.settings import MAX_SEGMENT_BYTES
from recovery_kits.haproxy.matching import normalization_directives
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.quoting import quoted

_PLAIN_HTTP_PORT = 80  # The port that never uses TLS.
_HTTPS_PORT = 443


def frontend_directives(
    parameters: HaproxyParameters, tag: str, rules_map: Path, certificate_list: Path | None
) -> Iterator[str]:
    """Yield the directives of the `frontend` section. `rules_map` lists which rules are enabled."""
    for endpoint in parameters.tcp_endpoints:
        yield " ".join(
            ["bind", str(endpoint), "transparent", *_bind_options(parameters, endpoint, certificate_list)]
        )
    pool = parameters.pool
    yield f"timeout client {max(served.settings.answer_within_ms for served in pool.with_others)}ms"
    if parameters.self_balancing:  # The owner forgets the gateway of a client that is silent for 15 minutes.
        yield from ("option clitcpka", "clitcpka-idle 5m")
    yield from proxy_protocol_directives(parameters)
    yield from access_log_directives(parameters, tag)
    if pool.settings.protocol == "http":
        yield from error_page_directives(pool.settings)
        if not parameters.http2:
            yield "option disable-h2-upgrade"
        yield from forwarding_directives(parameters)
        yield f"http-request deny deny_status 405 if {{ method {' '.join(REJECTED_METHODS)} }}"
        yield from normalization_directives(pool)
        if parameters.redirect_to_https:
            yield from _https_redirect(parameters)
        yield from routing_directives(pool, rules_map)
        # If a raw line sets `retry-on`, it repeats only GET and HEAD, both of which METH_GET matches.
        yield "http-request disable-l7-retry unless METH_GET"
    else:
        yield from routing_directives(pool, rules_map)
    yield from backend_selection(pool)


def _bind_options(
    parameters: HaproxyParameters, endpoint: HostPort, certificate_list: Path | None
) -> Iterator[str]:
    if ":" in endpoint.host:
        yield "v6only"
    if parameters.self_balancing:
        yield f"mss {MAX_SEGMENT_BYTES}"
    if certificate_list is not None and endpoint.port != _PLAIN_HTTP_PORT:
        yield f"ssl crt-list {quoted(certificate_list)}"
        if parameters.pool.settings.protocol == "http":
            yield "alpn h2,http/1.1" if parameters.http2 else "alpn http/1.1"


def _https_redirect(parameters: HaproxyParameters) -> Iterator[str]:
    """Yield the directives that redirect a client that used plain HTTP, here or at a trusted proxy."""
    tls_ports = [
        endpoint.port
        for endpoint in parameters.listen
        if parameters.certificates and endpoint.port != _PLAIN_HTTP_PORT
    ]
    port = f":{tls_ports[0]}" if tls_ports and _HTTPS_PORT not in tls_ports else ""
    yield "acl used_https req.hdr(x-forwarded-proto) -i -m str https wss"
    yield "http-request deny deny_status 400 if !used_https !{ req.hdr(host) -m found }"
    location = f"https://%[req.hdr(host),host_only]{port}%[pathq]"
    yield f"http-request redirect code 308 location {location} unless used_https"
