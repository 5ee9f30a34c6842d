"""Generates the directives for the error pages of a pool."""

from collections.abc import Iterator
from pathlib import Path

from agent.config.schema.balancer_pools import PoolTable
from recovery_kits.haproxy.quoting import quoted

_UNAVAILABLE = 503
# The headers that a replaced response keeps, each with the number of its lines that are copied.
_KEPT_HEADERS = {
    "www-authenticate": 4,
    "proxy-authenticate": 2,
    "set-cookie": 6,
    "retry-after": 1,
    "allow": 1,
    "access-control-allow-origin": 1,
    "access-control-allow-credentials": 1,
    "access-control-expose-headers": 1,
    "strict-transport-security": 1,
}


def error_page_directives(pool: PoolTable) -> Iterator[str]:
    """Yield the directives that replace HAProxy's own error responses with a pool's pages."""
    for status, file in pool.each_error_page().items():
        yield f"http-error status {status} {error_page_options(status, file)}"


def replacement_directives(pool: PoolTable) -> Iterator[str]:
    """Yield the directives that replace the backends' error pages, but keep the headers that clients need.

    HAProxy can only replace a whole response, so the headers are saved in variables and added again. A
    response stays unchanged if it has more lines than are copied, or if it continues an authentication that
    is bound to the backend connection, which a replacement would close.
    """
    pages = pool.each_error_page()
    yield f"acl has_page status {' '.join(map(str, pages))}"
    restorations = list[str]()
    for header, count in _KEPT_HEADERS.items():
        yield f"acl is_irreplaceable res.fhdr_cnt({header}) gt {count}"
        if header.endswith("-authenticate"):
            yield f"acl is_irreplaceable res.hdr({header}) -i -m beg NTLM Negotiate"
    yield "http-response set-var(txn.replaces) bool(true) if has_page !is_irreplaceable"
    yield "acl replaces var(txn.replaces) -m found"
    for header, count in _KEPT_HEADERS.items():
        for line in range(1, count + 1):
            variable = f"txn.{header.replace('-', '_')}_{line}"
            yield f"http-response set-var({variable}) res.fhdr({header},{line}) if replaces"
            action = "set-header" if line == 1 else "add-header"
            restorations.append(f"{action} {header} %[var({variable})] if {{ var({variable}) -m found }}")
    for status, file in pages.items():
        options = error_page_options(status, file)
        yield f"http-response return status {status} {options} if replaces {{ status {status} }}"
    # In strict mode, a header that does not fit beside a large page would change the status to 500.
    for rule in ("strict-mode off", *restorations, "strict-mode on"):
        yield f"http-after-response {rule}"


def error_page_options(status: int, file: Path) -> str:
    """Return the options of a directive that responds with an error page."""
    retry_header = " hdr Retry-After 30" if status == _UNAVAILABLE else ""
    return f"content-type text/html file {quoted(file)} hdr Cache-Control no-store{retry_header}"
