"""Generates the directives that normalize a request's path and host, and the ACL tests that compare them.

Backends disagree about unusual paths: nginx resolves `/a/..%2Fb` to `/b`, whereas gunicorn passes `/a/../b`
to the application. Each common interpretation is therefore computed into its own variable.

Invariants:
- The request target that a backend receives is not modified.
- If a rule has paths, a request whose path cannot be normalized is rejected.

The regular expressions need an HAProxy that is built with PCRE, as the distributions' packages are.
"""

import re
from collections.abc import Iterator
from urllib.parse import unquote_to_bytes

from agent.config.schema.balancer_pools import Pool
from recovery_kits.haproxy.quoting import quoted

MAX_PARENT_DEPTH = 8  # The number of nested `..` segments that are resolved.
_BAD_REQUEST = "http-request deny deny_status 400"
_IS_UNUSUAL = "{ var(txn.unusual_path) -m found }"


def _replace(pattern: str, replacement: str) -> str:
    return f'regsub("{pattern}","{replacement}",gi)'


# `url_dec` fails on a stray `%`, and a NUL would end the string. Both get a placeholder of the same length.
_DECODE = (_replace("%(?![0-9a-f]{2})|%(?=00)", "#"), "url_dec")
_MERGE_SLASHES = _replace("//+", "/")
_RESOLVE_DOTS = (
    _replace("/[.][.]?$", r"\0/"),
    _replace("/[.](?=/)", ""),
    *[_replace("/(?![.][.]/)[^/]*/[.][.](?=/)", "")] * MAX_PARENT_DEPTH,
    _replace("^(/[.][.])+(?=/)", ""),
)
# WHATWG URL parsers read a backslash as a slash, and resolve dot segments before anything is decoded.
_RESOLVE_WHATWG = (_replace(r"\x5c", "/"), _replace("%2e", "."), *_RESOLVE_DOTS)
_NORMALIZED = "txn.path"
# The converters for each interpretation of a path, by the variable that holds the result.
_INTERPRETATIONS = {
    _NORMALIZED: (*_DECODE, _MERGE_SLASHES, *_RESOLVE_DOTS),  # As in nginx.
    # Servlet containers first remove path parameters.
    "txn.path_servlet": (_replace(";[^/]*", ""), *_DECODE, _MERGE_SLASHES, *_RESOLVE_DOTS),
    "txn.path_whatwg": (*_RESOLVE_WHATWG, *_DECODE, _MERGE_SLASHES),
    "txn.path_wsgi": (*_DECODE, _MERGE_SLASHES),  # WSGI servers leave dot segments to the application.
}
# Normalization would change the meaning of such a pattern: `//*` would match every request.
_LITERAL_PATTERN = re.compile(r"//|/(\.|%2e){1,2}(/|\Z)|%2f|%00|%(?![0-9a-f]{2})", re.IGNORECASE)


def normalization_directives(pool: Pool) -> Iterator[str]:
    """Yield the frontend directives that prepare a request for `path_conditions` and `host_condition`."""
    if any(rule.settings.hosts for rule in pool.rules):
        # An HTTP/1.0 request may name its host only in an absolute-form target.
        authority = quoted(f"%[url,field(3,/),field(1,?),{_replace('^.*@', '')}]")
        lacks_host = "!{ req.hdr(host) -m found } !{ url -m beg / * }"
        yield f"http-request set-header Host {authority} if {lacks_host}"
    has_path_rules = any(rule.settings.paths for rule in pool.rules)
    if not has_path_rules and not any(served.classes for served in pool.with_others):
        return
    yield f"http-request set-var({_NORMALIZED}) path"
    yield f"http-request set-var({_NORMALIZED},ifnotset) str(/)"  # The target is `*` or `http://host`.
    yield r"http-request set-var(txn.unusual_path) bool(true) if { path -m reg '[%;\x5c]|/[/.]' }"
    for variable in _INTERPRETATIONS if has_path_rules else (_NORMALIZED,):
        expression = quoted(",".join(("path", *_INTERPRETATIONS[variable])))
        yield f"http-request set-var({variable}) {expression} if {_IS_UNUSUAL}"
    if has_path_rules:
        other_forms = "{ url -m reg -i '^([*]$|https?://[^/?]+(/|$|[?][^/]*$))' }"
        yield f"{_BAD_REQUEST} unless {{ url -m beg / }} || {other_forms}"
        # A remaining `..` was nested too deeply. Decoding may add a harmless one to the WHATWG variable.
        whatwg = quoted(",".join(("path", *_RESOLVE_WHATWG)))
        for resolved in (f"var({_NORMALIZED})", "var(txn.path_servlet)", whatwg):
            yield f"{_BAD_REQUEST} if {_IS_UNUSUAL} {{ {resolved} -m sub /../ }}"


def path_condition(pattern: str, variable: str = _NORMALIZED) -> str:
    """Return the ACL test of the normalized path for a pattern, which is a prefix if it ends in `*`."""
    method, text = ("beg", pattern[:-1]) if pattern.endswith("*") else ("str", pattern)
    if _LITERAL_PATTERN.search(pattern):
        return f"path -m {method} {quoted(text)}"
    if "%" not in text:
        return f"var({variable}) -m {method} {quoted(text)}"
    escaped = "".join(rf"\x{byte:02x}" for byte in unquote_to_bytes(text))
    return f"var({variable}) -m {method} {escaped}"


def path_conditions(pattern: str) -> list[str]:
    """Return ACL tests of which one is true if any common backend would read the path as matching."""
    return list(dict.fromkeys(path_condition(pattern, variable) for variable in _INTERPRETATIONS))


def host_condition(pattern: str) -> str:
    """Return the ACL test for a host name or `*.DOMAIN`, which ignores case, the port and a trailing dot."""
    name = pattern.removeprefix("*").rstrip(".") or pattern
    method = "end" if pattern.startswith("*") else "str"
    return f"req.hdr(host),field(1,:),rtrim(.) -i -m {method} -- {name}"
