"""Tests of a real HAProxy's cache. The backend numbers its responses, so a repeated body is a hit."""

import asyncio
import http.client
import http.server
import itertools
import json
import re
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.rules import Rule, RuleTable
from agent.config.toml.host_port import HostPort
from agent.plan.pools.drain import EXPORT, MERGE
from agent.process.runner import Runner
from recovery_kits.contract import KitError, Site
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.testing import tools as usual
from tests.kits.haproxy.certificate_files import make_pem
from tests.kits.haproxy.clients import admin_command, admin_socket_path, free_address, http_request, run_until
from tests.machines.machine import wait_until
from tests.support.capabilities import ROOT, needs, program, require

Headers = Mapping[str, str]
FRESH: Headers = {"Cache-Control": "max-age=600"}
NONE: Headers = {}
ALICE, BOB = {"Cookie": "session=alice"}, {"Cookie": "session=bob"}
GZIP, LOGIN = {"Accept-Encoding": "gzip"}, {"Authorization": "Bearer alice"}
COMPRESSED = {**FRESH, "Vary": "Accept-Encoding", "Content-Encoding": "gzip"}
PROXY, DENIED = "127.9.0.1", "127.8.0.1"
IMAGES = "images-with-a-name-of-32-letters"
NUMBERS = itertools.count()
ARRIVED, RELEASED = threading.Event(), threading.Event()  # These control the requests for /held.


class _Handler(http.server.BaseHTTPRequestHandler):
    """Responds with the headers that the query lists, and with a number, the host and the target."""

    protocol_version = "HTTP/1.1"
    wbufsize = -1  # A small response is then one packet, which HAProxy stores before it forwards any of it.

    def do_GET(self) -> None:
        headers = dict(parse_qsl(self.path.partition("?")[2]))
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/held"):
            ARRIVED.set()
            RELEASED.wait(60)
        body = f"{next(NUMBERS)} {self.headers['Host']} {self.path}".ljust(int(headers.pop("size", 0)))
        self.send_response(int(headers.pop("status", 200)))
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.send_header("X-Accepted", str(self.headers["Accept-Encoding"]))
        self.end_headers()
        self.wfile.write(body.encode())

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *_arguments: object) -> None:
        """Suppress the request log."""


@dataclass
class Balancer:
    """A running load balancer with a plain port and a TLS port."""

    kit: HaproxyKit
    plain: HostPort
    tls: HostPort

    def get(self, target: str, headers: Headers = NONE, **options: str) -> str:
        return http_request(self.plain, target, headers=headers, **options)[1]

    def curl(self, target: str, *options: str, tls: bool = True) -> str:
        url = f"https://{self.tls}{target}" if tls else f"http://{self.plain}{target}"
        argv = ("curl", "-fsk", "--noproxy", "*", "-H", "Host: shop.test", *options, url)
        return subprocess.check_output(argv, text=True, timeout=60)

    def fill(self, target: str) -> str:
        """Store a response, and return its body."""
        body = self.get(target)
        assert self.get(target) == body
        return body

    def purge(self, **arguments: str) -> None:
        asyncio.run(self.kit.control("purge", {"name": "shop", **arguments}))


def new_target(response: Headers = FRESH, prefix: str = "") -> str:
    return f"{prefix}/{next(NUMBERS)}?{urlencode(response)}"


@contextmanager
def caching(raw: tuple[str, ...] = (), **settings: Any) -> Iterator[Balancer]:
    """Run a backend, and a load balancer with two cached pools."""
    require(ROOT, program("haproxy"))
    plain, tls = free_address(), free_address()
    with (
        tempfile.TemporaryDirectory(prefix="kage-lb-") as name,
        http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr("recovery_kits.haproxy.kit.RESPONSE_TIMEOUT_S", 20.0)
        patch.setattr("recovery_kits.haproxy.configuration.frontend._PLAIN_HTTP_PORT", plain.port)
        patch.setattr(server, "handle_error", lambda *_: None)  # Health checks reset their connections.
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        folder, members = Path(name), (f"127.0.0.1:{server.server_port}",)
        (certificate := folder / "shop.pem").write_bytes(b"".join(make_pem("shop.test")))
        shared = ("/static/*", "/favicon.ico")
        table = PoolTable(members=members, check="tcp", cache_mib=8, cache_paths=shared, **settings)
        rules = (
            Rule("closed", RuleTable(answer="status 403", clients=(IPv4Network(DENIED),))),
            Rule("images", RuleTable(answer=f"pool {IMAGES}", paths=("/images/*",))),
        )
        parameters = HaproxyParameters(
            listen=(plain, tls),
            pool=Pool("shop", table, rules, others=(Pool(IMAGES, replace(table, cache_paths=())),)),
            certificates=certificate,
            trusted_proxies=(IPv4Network(PROXY),),
            access_log="off",
            raw=("global: nbthread 1", "global: maxconn 100", *raw),
        )
        site = Site(cluster="garoon", state_dir=folder, runtime_dir=folder)
        kit = HaproxyKit(parameters, replace(usual(Runner(folder / "output")), site=site))
        try:
            asyncio.run(kit.restore())
            yield Balancer(kit, plain, tls)
        finally:
            asyncio.run(kit.force_remove())
            server.shutdown()


@pytest.fixture(scope="module", params=[None, "active"], ids=["no affinity", "affinity"])
def balancer(request: pytest.FixtureRequest) -> Iterator[Balancer]:
    with caching(affinity=request.param) as running:
        yield running


# Each case has the response's headers, the headers of two requests, and the prefix of the path.
HITS = {
    "max-age": (FRESH, NONE, NONE, ""),
    "s-maxage": ({"Cache-Control": "public, S-Maxage=600"}, NONE, NONE, ""),
    "cookies on a shared path": (FRESH, ALICE, BOB, "/static"),
    "harmless escapes on a shared path": (FRESH, ALICE, BOB, "/static/.a%20%E5%BD%B1"),
    "same encoding": ({**FRESH, "Vary": "Accept-Encoding"}, GZIP, GZIP, ""),
    "no encoding": ({**FRESH, "Vary": "Accept-Encoding"}, NONE, NONE, ""),
    "same compression": (COMPRESSED, GZIP, GZIP, ""),
    "s-maxage overrides max-age=0": ({"Cache-Control": "max-age=0, s-maxage=600"}, NONE, NONE, ""),
    "young response": ({**FRESH, "Age": "10"}, NONE, NONE, ""),
    "permissive CDN-Cache-Control": ({**FRESH, "CDN-Cache-Control": "max-age=900"}, NONE, NONE, ""),
    "IPv6 host": (FRESH, {"Host": "[::1]:81"}, {"Host": "[::1]:81"}, ""),
}
MISSES = {
    "no headers": (NONE, NONE, NONE, ""),
    "only ETag": ({"ETag": '"1"'}, NONE, NONE, ""),
    "only ETag, two users": ({"ETag": '"1"'}, ALICE, BOB, "/static"),
    "only Last-Modified": ({"Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT"}, NONE, NONE, ""),
    "cookie, then anonymous": (FRESH, ALICE, NONE, ""),
    "anonymous, then cookie": (FRESH, NONE, ALICE, ""),
    "affinity cookie": (FRESH, {"Cookie": "KAGE=1"}, NONE, ""),
    "cookies without cache_paths": (FRESH, ALICE, BOB, "/images"),
    "Set-Cookie": ({**FRESH, "Set-Cookie": "session=alice"}, NONE, NONE, "/static"),
    "authorized, then anonymous": ({"Cache-Control": "public, max-age=600"}, LOGIN, NONE, "/static"),
    "anonymous, then authorized": (FRESH, NONE, LOGIN, ""),
    **{
        value: ({"Cache-Control": f"max-age=600, {value}"}, NONE, NONE, "")
        for value in ("private", "no-store", "no-cache", "Private, public", "s-maxage=0", 's-maxage="0"')
    },
    "malformed directives": ({"Cache-Control": "max-age=600; private"}, NONE, NONE, ""),
    "no Accept-Encoding": (COMPRESSED, GZIP, NONE, ""),
    **{
        f"Accept-Encoding: {value}": (COMPRESSED, GZIP, {"Accept-Encoding": value}, "")
        for value in ("identity", "", "br", "gzip;q=0")
    },
    "compressed without Vary": ({**FRESH, "Content-Encoding": "gzip"}, GZIP, NONE, ""),
    **{f"Age: {age}": ({**FRESH, "Age": age}, NONE, NONE, "") for age in ("600", "601", "-5", "old")},
    **{
        f"CDN-Cache-Control: {value}": ({**FRESH, "CDN-Cache-Control": value}, NONE, NONE, "")
        for value in ("private", "no-store", "no-cache", "max-age=0")
    },
    "only CDN-Cache-Control": ({"CDN-Cache-Control": "max-age=600"}, NONE, NONE, ""),
    **{
        f"Vary: {name}": ({**FRESH, "Vary": name}, {name: "a"}, {name: "b"}, "/static")
        for name in ("Cookie", "Accept-Language", "Origin", "*")
    },
    "other host": (FRESH, {"Host": "a.test"}, {"Host": "b.test"}, ""),
    "status 500": ({**FRESH, "status": "500"}, NONE, NONE, ""),
    "2 MB": ({**FRESH, "size": "2000000"}, NONE, NONE, ""),
    "client's no-cache": (FRESH, NONE, {"Cache-Control": "no-cache"}, ""),
    "Upgrade": (FRESH, NONE, {"Upgrade": "example", "Connection": "upgrade"}, ""),
    "Range": (FRESH, NONE, {"Range": "bytes=0-1"}, ""),
    **{
        f"cookies on {prefix}": (FRESH, ALICE, BOB, prefix)
        for prefix in (
            *("/static/..", "/static/%2E%2e", "/static/..;", "/static/x%2F..%2F..", r"/static/x\..\.."),
            *("/static/%252e%252e", "/account/../static", "/favicon.ico"),
        )
    },
}


@pytest.mark.parametrize("case", [*HITS, *MISSES])
def test_second_request_hits_only_if_response_may_be_shared(balancer: Balancer, case: str) -> None:
    response, first, second, prefix = {**HITS, **MISSES}[case]
    target = new_target(response, prefix)
    assert len({get_exactly(balancer, target, headers)[0] for headers in (first, second)}) == (
        1 if case in HITS else 2
    )


def get_exactly(balancer: Balancer, target: str, headers: Headers) -> tuple[int, http.client.HTTPMessage]:
    """Return a response's number and headers. Unlike `http_request`, add no Accept-Encoding."""
    with closing(http.client.HTTPConnection(str(balancer.plain), timeout=60)) as connection:
        connection.putrequest("GET", target, skip_host="Host" in headers, skip_accept_encoding=True)
        for name, value in headers.items():
            connection.putheader(name, value)
        connection.endheaders()
        response = connection.getresponse()
        return int(response.read().split()[0]), response.headers


@pytest.mark.parametrize(
    ("response", "lifetime_s"),
    [
        ({**FRESH, "Age": "200"}, 400),
        ({"Cache-Control": "S-Maxage=300,max-age=0"}, 300),
        ({"Cache-Control": "max-age=900", "cache-control": "public,s-maxage=500", "Age": "100"}, 400),
        ({**FRESH, "CDN-Cache-Control": "max-age=300", "Age": "100"}, 200),
        ({**FRESH, "CDN-Cache-Control": "max-age=900"}, 600),
    ],
)
def test_entry_gets_remaining_lifetime_and_clients_get_backends_headers(
    balancer: Balancer, response: Headers, lifetime_s: int
) -> None:
    def entries() -> dict[str, str]:
        listing = admin_command(admin_socket_path(balancer.kit.tools), "show cache")
        return dict(re.findall(r"hash:(\d+) .*expire:(-?\d+)", listing))

    before, target = entries(), new_target(response)
    (first, miss), (second, hit) = (get_exactly(balancer, target, NONE) for _ in range(2))
    (remaining_s,) = (int(seconds) for key, seconds in entries().items() if key not in before)
    assert (first, miss["Age"], miss["X-Accepted"]) == (second, response.get("Age"), "None")
    assert lifetime_s - 90 < remaining_s <= lifetime_s
    assert int(hit["Age"]) >= int(response.get("Age", 0))
    sent = [value for name, value in response.items() if name.lower() == "cache-control"]
    assert hit.get_all("Cache-Control") == sent
    assert miss.get_all("Cache-Control") in (sent, [*sent, "private"])  # An affinity cookie is private.


def test_hit_has_backends_headers_and_no_affinity_cookie(balancer: Balancer) -> None:
    lifetimes = "max-age=600,s-maxage=900"
    target = new_target({"Cache-Control": lifetimes, "ETag": '"1"'})
    miss, hit, unmodified = (
        http_request(balancer.plain, target, headers=headers)
        for headers in (NONE, NONE, {"If-None-Match": '"1"'})
    )
    assert miss[1].split()[1:] == [str(balancer.plain), target]
    assert (hit[1], unmodified[0]) == (miss[1], 304)
    assert ("Set-Cookie" in miss[2]) == bool(balancer.kit.parameters.pool.settings.affinity)
    assert miss[2]["Cache-Control"] == lifetimes
    for _, _, headers in (hit, unmodified):
        assert (headers.get_all("Cache-Control"), headers["Set-Cookie"]) == ([lifetimes], None)


@needs(program("curl"))
def test_http2_request_keeps_its_host_and_hits_until_purge(balancer: Balancer) -> None:
    target = new_target()
    options = ("--http2", "--write-out", " %{http_version}")
    body = balancer.curl(target, *options)
    assert body.split()[1:] == ["shop.test", target, "2"]
    assert balancer.curl(target, *options) == body
    balancer.purge()
    assert balancer.curl(target, *options) != body


@needs(program("curl"))
def test_schemes_have_separate_entries(balancer: Balancer) -> None:
    target = new_target()
    assert balancer.curl(target, tls=False) != balancer.curl(target, "--http1.1")


@needs(program("curl"))
@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
def test_response_to_get_with_body_is_not_stored(balancer: Balancer, version: str) -> None:
    target = new_target()
    assert balancer.curl(target, version, "-XGET", "-d", "user=alice") != balancer.curl(target, version)


@pytest.mark.parametrize(
    "header",
    ["X-Forwarded-User", "X-Forwarded-Client-Cert", "X-Amzn-Oidc-Data", "X-Api-Key", "X-Auth-Request-Groups"],
)
def test_request_with_identity_header_bypasses_cache(balancer: Balancer, header: str) -> None:
    target = new_target()
    alice, anonymous, bob = (
        balancer.get(target, headers, source=PROXY) for headers in ({header: "alice"}, NONE, {header: "bob"})
    )
    assert alice != anonymous != bob != alice


def test_headers_of_every_browser_are_no_identity(balancer: Balancer) -> None:
    target, headers = (
        new_target(),
        {"User-Agent": "a", "Sec-Fetch-User": "?1", "Upgrade-Insecure-Requests": "1"},
    )
    assert balancer.get(target, headers) == balancer.get(target, headers)


@pytest.mark.parametrize("header", [f"X-Forwarded-{part}" for part in ("Proto", "Host", "Port", "Prefix")])
def test_trusted_proxys_scheme_and_host_select_entry(balancer: Balancer, header: str) -> None:
    target = new_target()
    first, other, again = (balancer.get(target, {header: value}, source=PROXY) for value in "aba")
    assert first == again != other


def test_host_with_slash_does_not_fill_entry_of_other_url(balancer: Balancer) -> None:
    target = new_target()
    malformed = balancer.get(target, {"Host": "shop.test/static"})
    assert balancer.get(f"/static{target}", {"Host": "shop.test"}) != malformed


def test_rule_applies_to_cached_url(balancer: Balancer) -> None:
    balancer.fill(target := new_target())
    assert http_request(balancer.plain, target, source=DENIED)[0] == 403


def test_post_invalidates_entry_and_is_not_stored(balancer: Balancer) -> None:
    cached = balancer.fill(target := new_target())
    posted = balancer.get(target, ALICE, method="POST")
    assert len({cached, posted, balancer.get(target)}) == 3


def test_purge_affects_only_its_pool_even_if_clock_goes_back(balancer: Balancer) -> None:
    page, image = new_target(), new_target(prefix="/images")
    pages, cached_image = {balancer.fill(page)}, balancer.fill(image)
    for version in ("2000", "1000", "2000"):
        balancer.purge(version=version)
        pages.add(balancer.fill(page))
    assert (len(pages), balancer.get(image)) == (4, cached_image)
    with pytest.raises(KitError, match="the pool blog has no cache"):
        balancer.purge(name="blog")


def test_purge_discards_response_in_flight(balancer: Balancer) -> None:
    ARRIVED.clear()
    RELEASED.clear()
    with ThreadPoolExecutor() as executor:
        outdated = executor.submit(balancer.get, target := new_target(prefix="/held"))
        assert ARRIVED.wait(60)
        try:
            balancer.purge()
        finally:
            RELEASED.set()
    assert balancer.get(target) != outdated.result()


def test_entries_expire_after_their_lifetime_with_and_without_traffic() -> None:
    with caching() as balancer:

        def remaining_s() -> list[int]:
            entries = admin_command(admin_socket_path(balancer.kit.tools), "show cache")
            return [int(seconds) for seconds in re.findall(r"expire:(-?\d+)", entries)]

        # The digits of the next header's name directly follow the lifetime in HAProxy's buffer.
        target = new_target({"Cache-Control": "max-age=1", "99": "9"})
        first = balancer.get(target)
        assert max(remaining_s(), default=0) <= 1
        wait_until(lambda: balancer.get(target) != first, 30, "the entry expires despite hits")
        second = balancer.get(target)
        wait_until(lambda: max(remaining_s(), default=0) <= 0, 30, "the idle entry expires")
        assert balancer.get(target) != second
        balancer.fill(new_target({"Cache-Control": "max-age=31536000"}))
        assert 3_000 < max(remaining_s()) <= 3_600


def test_reload_empties_cache_also_for_open_connections() -> None:
    with (
        caching(keep_alive_timeout_ms=120_000) as balancer,
        closing(http.client.HTTPConnection(str(balancer.plain), timeout=60)) as kept,
    ):
        pool = balancer.kit.parameters.pool
        cached = balancer.fill(target := new_target())
        kept.request("GET", target)
        assert kept.getresponse().read().decode() == cached
        changed = replace(pool, settings=replace(pool.settings, connect_timeout_ms=5_000))
        asyncio.run(HaproxyKit(replace(balancer.kit.parameters, pool=changed), balancer.kit.tools).restore())
        assert balancer.fill(target) != cached
        kept.request("GET", target)
        assert int(kept.getresponse().read().split()[0]) > int(cached.split()[0])


def test_cache_can_be_removed_and_added_again_after_purge() -> None:
    with caching() as balancer:
        kit, pool, target = balancer.kit, balancer.kit.parameters.pool, new_target()
        uncached = replace(pool.settings, cache_mib=None, cache_paths=())
        for changed in (replace(pool, settings=uncached), Pool("shop", uncached)):
            asyncio.run(HaproxyKit(replace(kit.parameters, pool=changed), kit.tools).restore())
            assert balancer.get(target) != balancer.get(target)
            balancer.purge()  # HAProxy has not loaded this kit's configuration.
        asyncio.run(kit.restore())
        balancer.fill(target)


def test_missed_purge_is_merged_once_and_hits_are_counted(tmp_path: Path) -> None:
    with caching() as balancer:
        kit = balancer.kit
        site = Site(cluster="garoon", state_dir=tmp_path, runtime_dir=kit.tools.site.runtime_dir / "peer")
        peer = HaproxyKit(kit.parameters, replace(kit.tools, site=site))
        assert "purges" not in json.loads(asyncio.run(peer.control(EXPORT, {})))
        asyncio.run(peer.control("purge", {"name": "shop"}))
        exported = {"overrides": asyncio.run(peer.control(EXPORT, {}))}
        outdated = balancer.fill(target := new_target())
        asyncio.run(kit.control(MERGE, exported))
        current = balancer.fill(target)
        restarted = HaproxyKit(kit.parameters, kit.tools)
        asyncio.run(restarted.control(MERGE, exported))
        balancer.get(target, ALICE)
        assert outdated != current == balancer.get(target)
        asyncio.run(run_until(restarted.attend(), lambda: restarted.details()["cache_hits"] == 3))
        assert (restarted.details()["cache_lookups"], restarted.details()["cache_mib"]) == (5, 8)


@needs(program("curl"))
def test_raw_lines_apply_to_each_client_separately() -> None:
    raw = (
        "backend: compression algo gzip",
        "backend: http-response add-header X-Client %[src]",
        "backend: http-request set-path /internal%[path] if { src 127.0.0.3 }",
    )
    with caching(raw) as balancer:
        assert asyncio.run(balancer.kit.validate()) == []
        target, host = new_target(), {"Host": "shop.test"}
        assert "/internal" in balancer.get(target, host, source="127.0.0.3")
        cached = balancer.curl(target, "--compressed", tls=False)
        _, body, headers = http_request(balancer.plain, target, headers=host, source="127.0.0.2")
        assert "/internal" not in cached
        assert (body, headers.get_all("X-Client")) == (cached, ["127.0.0.2"])
