"""Generates the frontend directives that determine a request's real client and pass it to the backends.

Invariants:
- A forwarding header reaches a backend only if HAProxy or a trusted proxy has set or forwarded it.
- After these directives, HAProxy's `src` is the real client, so rules, affinity and the log all use it.
"""

from collections.abc import Iterator, Sequence

from recovery_kits.haproxy.parameters import HaproxyParameters

MAX_PROXY_HOPS = 5  # The number of X-Forwarded-For entries that are examined, from the right.
# Without trusted proxies, these variables hold the number and last source of requests with X-Forwarded-For.
DROPPED_COUNT, DROPPED_SOURCE = "proc.dropped_forwards", "proc.dropped_source"
_NETWORKS_PER_LINE = 50  # HAProxy accepts 64 words in a line.
# CGI and WSGI do not distinguish `_` from `-` in a header name. X-Real-IP itself is always overwritten.
# One regular expression would be shorter, but HAProxy would run it on each header of each request.
_FORWARDING_HEADERS = (
    *("x-forwarded -m beg", "x_forwarded -m beg", "forwarded"),
    *("x_real_ip", "x_real-ip", "x-real_ip"),
)


def source_conditions(networks: Sequence[object]) -> Iterator[str]:
    """Yield ACL tests for client networks. HAProxy looks up the networks of one test in a single tree."""
    for start in range(0, len(networks), _NETWORKS_PER_LINE):
        yield f"src {' '.join(map(str, networks[start : start + _NETWORKS_PER_LINE]))}"


def proxy_protocol_directives(parameters: HaproxyParameters) -> Iterator[str]:
    """Yield the directives that require a PROXY protocol header from the configured sources only."""
    if parameters.proxy_protocol_from:
        yield from (f"acl sends_proxy {test}" for test in source_conditions(parameters.proxy_protocol_from))
        yield "tcp-request connection expect-proxy layer4 if sends_proxy"


def forwarding_directives(parameters: HaproxyParameters) -> Iterator[str]:
    """Yield the directives that drop untrusted forwarding headers, find the client and set the headers."""
    deletions = [f"http-request del-header {header}" for header in _FORWARDING_HEADERS]
    if parameters.trusted_proxies:
        yield from (f"acl trusted_proxy {test}" for test in source_conditions(parameters.trusted_proxies))
        yield from (f"{deletion} unless trusted_proxy" for deletion in deletions)
        yield "http-request set-var(txn.peer) src"
        # Each step moves one entry to the left, as long as the current address is a trusted proxy.
        conditions = "trusted_proxy"
        for hop in range(1, MAX_PROXY_HOPS + 1):
            entry = f"req.hdr_ip(x-forwarded-for,-{hop})"
            conditions += f" {{ {entry} -m found }}"  # Never skip an entry that is not an address.
            yield f"http-request set-src {entry} if {conditions}"
        yield "http-request add-header X-Forwarded-For %[var(txn.peer)]"
    else:
        is_forwarded = "{ req.fhdr(x-forwarded-for) -m found }"
        yield f"http-request set-var({DROPPED_COUNT}) var({DROPPED_COUNT},0),add(1) if {is_forwarded}"
        yield f"http-request set-var({DROPPED_SOURCE}) src if {is_forwarded}"
        yield from deletions
        yield "http-request add-header X-Forwarded-For %[src]"
    yield "http-request set-header X-Real-IP %[src]"
    condition = " unless { req.hdr(x-forwarded-proto) -m found }" if parameters.trusted_proxies else ""
    scheme = "%[ssl_fc,iif(https,http)]" if parameters.certificates else "http"
    yield f"http-request add-header X-Forwarded-Proto {scheme}{condition}"
