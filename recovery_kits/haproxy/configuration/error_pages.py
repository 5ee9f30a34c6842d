"""Generates the directives for the error pages of a pool."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from agent.config.schema.balancer_pools import PoolTable
from recovery_kits.haproxy.quoting import quoted

_UNAVAILABLE = 503


def error_page_directives(pool: PoolTable) -> Iterator[str]:
    """Yield the directives that replace HAProxy's own error responses with a pool's pages."""
    for status, file in pool.each_error_page().items():
        yield f"http-error status {status} {error_page_options(status, file)}"


def error_page_options(status: int, file: Path) -> str:
    """Return the options of a directive that responds with an error page."""
    retry_header = " hdr Retry-After 30" if status == _UNAVAILABLE else ""
    return f"content-type text/html file {quoted(file)} hdr Cache-Control no-store{retry_header}"
