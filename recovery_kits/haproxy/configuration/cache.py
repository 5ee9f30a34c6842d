"""Generates the section and the directives for a pool's response cache.

HAProxy's own conditions are too weak for a shared cache: it stores personal pages and `Set-Cookie` headers.

Invariants:
- A response is stored only if it has an explicit positive lifetime, sets no cookie and is not private.
- A client receives only an encoding that it accepts, and no response that has outlived its lifetime.
- A request with an identity header, or a cookie outside `cache_paths`, neither reads nor fills the cache.
- The backend receives the client's `Host`, and the client receives the backend's `Cache-Control` values.
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path

from agent.config.schema.balancer_pools import Pool
from agent.config.schema.cache_paths import AMBIGUOUS_PATH
from recovery_kits.haproxy.quoting import quoted

MAX_OBJECT_BYTES = 1 << 20
MAX_AGE_S = 3_600
_BYPASS_HEADERS = ("upgrade", "range", "transfer-encoding")
# Matches the names of the headers with which clients and authenticating proxies identify a user.
_IDENTITY = "auth|cert|email|identity|jwt|key|mtls|oidc|principal|session|token|(?<!sec-fetch-)user(?!-agent)"
_KEY_HEADERS = ("x-forwarded-proto", "x-forwarded-host", "x-forwarded-port", "x-forwarded-prefix")
_LIFETIME = "(?:s-maxage|max-age)"
_SECONDS = "[0-9]+"
_USES_CACHE = "{ var(txn.cache_host) -m found }"


def generation_key(pool: Pool) -> str:
    """Return the key of a cache's generation in the map of the rules. No rule can have this name."""
    return f"cache:{pool.name}"


def initial_generations(pool: Pool) -> str:
    """Return the map file's lines for all caches. Any generation will do, because a new cache is empty."""
    return "".join(
        f"{generation_key(served)} 0\n" for served in pool.with_others if served.settings.cache_mib
    )


def cache_section(pool: Pool) -> Iterator[str]:
    """Yield the `cache` section of a pool, if it has a cache."""
    if pool.settings.cache_mib:
        yield f"cache {_cache_name(pool)}"
        yield f"    total-max-size {pool.settings.cache_mib}"
        yield f"    max-object-size {MAX_OBJECT_BYTES}"
        yield f"    max-age {MAX_AGE_S}"
        yield "    process-vary on"


def lookup_directives(pool: Pool, rules_map: Path) -> Iterator[str]:
    """Yield the backend directives that answer a request from the cache.

    They must follow all directives that rewrite a request, so that the key describes what a backend receives.
    """
    if not pool.settings.cache_mib:
        return
    yield from (f"acl cache.bypass req.fhdr({header}) -m found" for header in _BYPASS_HEADERS)
    yield f"acl cache.bypass req.hdr_names -i -m reg '{_IDENTITY}'"
    yield "acl cache.bypass req.hdr_val(content-length) gt 0"
    yield "acl cache.bypass stopping"  # A purge does not reach a process that a reload has replaced.
    # HAProxy joins the host and the path, so a host with a slash would have the key of another URL.
    yield r"acl cache.host req.fhdr(host) -m reg '^[][\w.:-]{1,260}$'"
    # Methods other than GET and HEAD never hit, but they need the key to invalidate the entry of their URL.
    conditions = ["!{ req.fhdr(cookie) -m found } !cache.bypass", "!METH_GET"]
    for path in pool.settings.cache_paths:
        yield f"acl cache.shared path -m {'beg' if path.endswith('*') else 'str'} {quoted(path.rstrip('*'))}"
    if pool.settings.cache_paths:
        conditions.append(f"cache.shared !{{ path -i -m reg {quoted(AMBIGUOUS_PATH)} }} !cache.bypass")
    is_eligible = " || ".join(f"{condition} cache.host" for condition in conditions)
    yield f"http-request set-var(txn.cache_host) req.fhdr(host) if {is_eligible}"
    # HAProxy's key consists only of the host and the target, so the other parts are a temporary host prefix.
    generation = f"str({generation_key(pool)}),map({rules_map})"
    parts = (generation, *(f"req.fhdr({header}),hex" for header in _KEY_HEADERS))
    prefix = "".join(f"%[{part}]." for part in parts)
    yield f"http-request set-header Host {prefix}%[var(txn.cache_host)] if {_USES_CACHE}"
    # HAProxy takes a request without Accept-Encoding to accept every encoding.
    is_plain = "{ var(txn.cache_plain) -m found }"
    yield "acl cache.negotiates req.fhdr(accept-encoding) -m found"
    yield f"http-request set-var(txn.cache_plain) bool(true) if {_USES_CACHE} !cache.negotiates"
    yield f"http-request set-header Accept-Encoding identity if {is_plain}"
    yield f"http-request cache-use {_cache_name(pool)} if {_USES_CACHE}"
    yield f"http-request del-header Accept-Encoding if {is_plain}"
    yield f"http-request set-header Host %[var(txn.cache_host)] if {_USES_CACHE}"


def store_directives(pool: Pool) -> Iterator[str]:
    """Yield the backend directives that store a response.

    They must precede the `raw` lines, which also run for each hit and may add a header for one client.
    """
    if not pool.settings.cache_mib:
        return
    yield "acl cache.forbidden res.fhdr(set-cookie) -m found"
    for header in ("cache-control", "cdn-cache-control"):
        yield f"acl cache.forbidden res.fhdr({header}) -i -m sub private no-cache no-store"
        yield f"acl cache.forbidden res.hdr({header}) -i -m reg '^{_LIFETIME}(?!={_SECONDS}$)'"
    yield f"acl cache.forbidden res.fhdr(age) -m reg '^(?!{_SECONDS}$)'"
    yield "acl cache.encoded res.fhdr(content-encoding) -m found"
    yield "acl cache.varies res.hdr(vary) -i -m str accept-encoding"
    is_miss = f"!{{ res.cache_hit }} {_USES_CACHE}"
    yield from _lifetime_directives(is_miss)
    is_storable = f"{is_miss} {{ var(txn.cache_s) -m int gt 0 }} !cache.forbidden"
    for is_readable in ("!cache.encoded", "cache.varies"):
        yield f"http-response set-var(txn.cache_store) bool(true) if {is_storable} {is_readable}"
    stores = "{ var(txn.cache_store) -m found }"
    # HAProxy reads only the start of a value, so a temporary prefix gives it the lifetime. The semicolon ends
    # the number, because HAProxy 2.6 and 3.0 read two bytes beyond it, which can turn 30 s into 3,024 s.
    replace = "http-response replace-value Cache-Control"
    yield rf"{replace} '(?i)^({_LIFETIME}=.*)$' 'max-age=%[var(txn.cache_s)];\1' if {stores}"
    yield f"http-response cache-store {_cache_name(pool)} if {stores} || !METH_GET {_USES_CACHE}"
    yield rf"{replace} '^max-age=\d+;(.*)$' '\1' if {{ res.cache_hit }} || {stores}"
    # HAProxy removes the Age of a response that it stores.
    yield f"http-response set-header Age %[var(txn.cache_age)] if {stores} {{ var(txn.cache_age) -m found }}"


def _lifetime_directives(is_miss: str) -> Iterator[str]:
    """Yield the directives that set `txn.cache_s` to the seconds for which a response remains fresh."""
    # In each header, s-maxage overrides max-age. CDN-Cache-Control can only shorten the lifetime.
    for header, variable in (("cache-control", "cache_s"), ("cdn-cache-control", "cache_cdn_s")):
        for name in ("max-age", "s-maxage"):
            pattern = rf"(?ims).*^{header}:(?:[^\n]*,)?[ \t]*{name}=(\d+).*"
            value = quoted(rf"""res.hdrs,regsub('{pattern}','\1'),add(0)""")
            is_present = f"{{ res.hdr({header}) -i -m beg {name}= }}"
            yield f"http-response set-var(txn.{variable}) {value} if {is_miss} {is_present}"
    is_shorter = "{ var(txn.cache_cdn_s),sub(txn.cache_s) -m int lt 0 }"
    yield f"http-response set-var(txn.cache_s) var(txn.cache_cdn_s) if {is_shorter}"
    yield f"http-response set-var(txn.cache_age) res.hdr_val(age) if {is_miss}"
    yield "http-response set-var(txn.cache_s) var(txn.cache_s),sub(txn.cache_age)"


def _cache_name(pool: Pool) -> str:
    """Return the name of a pool's `cache` section, which HAProxy limits to 32 characters."""
    return f"cache_{hashlib.sha256(pool.name.encode()).hexdigest()[:16]}"
