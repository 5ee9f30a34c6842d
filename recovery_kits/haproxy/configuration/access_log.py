"""Generates the frontend directives for the access log, which HAProxy sends to the journal or to syslog.

Invariants:
- An entry contains no query string, path parameter or header other than `Host`, because these carry secrets.
- Entries are datagrams, which HAProxy drops if the receiver is slow or absent. The kit writes no log file.
"""

from collections.abc import Iterator

from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.quoting import quoted

_TCP_FORMAT = "client=%ci backend=%b/%s bytes=%B queue_ms=%Tw total_ms=%Tt retries=%rc end=%ts"
_HTTP_FORMAT = (
    "client=%ci method=%HM status=%ST backend=%b/%s bytes=%B queue_ms=%Tw response_ms=%Tr total_ms=%Ta "
    "retries=%rc end=%tsc version=%HV host=%{+Q,+E}[var(txn.log_host)] path=%{+Q,+E}[var(txn.log_path)]"
)


def access_log_directives(parameters: HaproxyParameters, tag: str) -> Iterator[str]:
    """Yield the directives that log each request, or each connection of a TCP pool, as `haproxy-TAG`."""
    if parameters.access_log == "off":
        return
    yield f"log {quoted(parameters.access_log_to)} len 2048 local0 info"
    yield f"log-tag haproxy-{tag}"
    yield "option dontlognull"  # Port probes and unused browser connections are not requests.
    if parameters.access_log == "errors":
        yield "option dontlog-normal"
    if parameters.pool.settings.protocol == "http":
        yield f"log-format {quoted(_HTTP_FORMAT)}"
        yield "http-request set-var(txn.log_host) req.hdr(host)"
        yield "http-request set-var(txn.log_path) 'path,field(1,;)'"
    else:
        yield f"log-format {quoted(_TCP_FORMAT)}"
