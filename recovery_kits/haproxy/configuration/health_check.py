"""Generates the directives for the health check of a pool, and finds settings that would break it.

Sources: RFC 9113 (HTTP/2), RFC 7541 (HPACK), and the gRPC Health Checking Protocol.
"""

import re
from collections.abc import Iterator

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import Finding
from recovery_kits.haproxy.quoting import quoted

_CHECKS = {
    "ldap": "ldap-check",
    "mysql": "mysql-check",
    "pgsql": "pgsql-check",
    "redis": "redis-check",
    "smtp": "smtpchk",
}
_REQUEST_TARGET = re.compile(r"(/|https?://)[^\s#]*")
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _SETTINGS = 0, 1, 4  # Frame types.
_END_STREAM, _END_HEADERS = 1, 4  # Frame flags.
_TRAILERS = "010500000001"  # The type, flags and stream of the frame that ends the response.
_SERVING = "00000000020801"  # A length-prefixed `HealthCheckResponse` with the status SERVING.


def check_directives(pool: PoolTable) -> Iterator[str]:
    """Yield the directives of a `backend` section that define its health check."""
    if pool.check_timeout_ms is not None:
        yield f"timeout check {pool.check_timeout_ms}ms"
    if pool.checks_by == "http":
        yield from _http_check(pool)
    elif pool.checks_by == "grpc":
        yield from _grpc_check(pool)
    elif pool.checks_by in _CHECKS:
        user = "" if pool.check_user is None else f" user {pool.check_user}"
        yield f"option {_CHECKS[pool.checks_by]}{user}"


def check_findings(pool: Pool) -> Iterator[Finding]:
    """Report the values that HAProxy accepts, but with which no backend can pass its health check.

    These are not errors of the configuration file, because an existing file must keep loading.
    """
    settings = pool.settings
    if settings.checks_by != "http":
        return
    if not _REQUEST_TARGET.fullmatch(settings.check_path):
        yield Finding(
            f"the health checks of {pool.name} are invalid HTTP requests, "
            f"because `{settings.check_path}` "
            "is not a request path",
            "start the path with /, and write a space as %20 and # as %23",
            key=("pool", pool.name, "check_path"),
        )
    if settings.check_closing is not None and settings.check_closing == settings.check_expect:
        yield Finding(
            f"every healthy backend of {pool.name} counts as closing, because check_closing equals "
            "check_expect",
            "set check_closing to text that a backend sends only while it shuts down",
            key=("pool", pool.name, "check_closing"),
        )


def _authority(pool: PoolTable) -> str:
    """Return the host name for a check over HTTP/2, in which many servers require one."""
    return pool.check_host or pool.tls_name or "localhost"


def _http_check(pool: PoolTable) -> Iterator[str]:
    yield "option httpchk"
    body = "" if pool.check_body is None else f" body {quoted(pool.check_body)}"
    name = _authority(pool) if pool.http_version == "2" else pool.check_host
    host = "" if name is None else f" ver HTTP/1.1 hdr Host {name}"
    headers = "".join(
        f" hdr {header} {quoted(value.replace('%', '%%'))}" for header, value in pool.each_check_header()
    )
    method = "POST" if body else "GET"
    yield f"http-check send meth {method} uri {quoted(pool.check_path)}{host}{headers}{body}"
    yield "http-check expect status 200-399"
    if pool.check_closing is not None:
        yield f"http-check expect error-status L7OKC ! rstring {quoted(pool.check_closing)}"
    if pool.check_expect is not None:
        yield f"http-check expect rstring {quoted(pool.check_expect)}"


def _grpc_check(pool: PoolTable) -> Iterator[str]:
    """Yield a check that sends raw HTTP/2 frames, because `http-check` cannot send a body with NUL bytes."""
    headers = {
        ":method": "POST",
        ":scheme": "http" if pool.tls_authority is None else "https",
        ":path": "/grpc.health.v1.Health/Check",
        ":authority": _authority(pool),
        "content-type": "application/grpc",
        "te": "trailers",
    }
    fields = (*headers.items(), *pool.each_check_header())
    block = b"".join(b"\0" + _hpack_string(name) + _hpack_string(value) for name, value in fields)
    service = (pool.check_service or "").encode()
    message = b"\x0a" + bytes([len(service)]) + service if service else b""  # A `HealthCheckRequest`.
    request = (
        _PREFACE
        + _frame(_SETTINGS, 0, 0, b"")
        + _frame(_HEADERS, _END_HEADERS, 1, block)
        + _frame(_DATA, _END_STREAM, 1, b"\0" + len(message).to_bytes(4) + message)
    )
    yield "option tcp-check"
    yield f"tcp-check send-binary {request.hex()}"
    yield f"tcp-check expect binary {_TRAILERS}"
    # With `min-recv`, a mismatch fails at once instead of waiting for more data.
    yield (
        "tcp-check expect min-recv 1 on-error 'the gRPC health service "
        f"did not report SERVING' binary {_SERVING}"
    )


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def _hpack_string(text: str) -> bytes:
    """Encode a string literal. Its length is an integer with a 7-bit prefix."""
    data, prefix_max = text.encode(), 0x7F
    if len(data) < prefix_max:
        return bytes([len(data)]) + data
    length, rest = bytearray([prefix_max]), len(data) - prefix_max
    while rest > prefix_max:
        length.append(rest & prefix_max | 0x80)
        rest >>= 7
    return bytes([*length, rest]) + data
