"""Tests of how a real HAProxy matches requests, identifies clients, redirects, negotiates HTTP/2 and logs."""

import http.client
import http.server
import json
import posixpath
import random
import re
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from ipaddress import IPv4Network
from typing import Any
from urllib.parse import unquote

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import ClassTable, RequestClass
from agent.config.schema.rules import Rule, RuleTable
from agent.config.toml.host_port import HostPort
from recovery_kits.contract import Tools
from recovery_kits.haproxy.classes import parse_counts
from tests.kits.haproxy.certificate_files import make_pem
from tests.kits.haproxy.clients import admin_command, admin_socket_path, http_get, http_request, serving
from tests.kits.haproxy.conftest import FakeBackend

PROXY = "127.9.0.1"
PROXIES = (IPv4Network("127.9.0.0/16"),)
OFFICE = Rule("office", RuleTable(answer="status 451", clients=(IPv4Network("192.0.2.0/24"),)))


class _EchoHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        headers = {name.lower(): ", ".join(self.headers.get_all(name, ())) for name in self.headers}
        body = json.dumps({"target": self.requestline.split()[1], **headers}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_arguments: object) -> None:
        """Suppress the request log."""


@pytest.fixture
def echo() -> Iterator[PoolTable]:
    """Yield a pool whose backend responds with the request's target and headers."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _EchoHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield PoolTable(members=(f"127.0.0.1:{server.server_port}",), check="tcp")
        server.shutdown()


def send(at: HostPort, head: str, source: str = "127.0.0.1") -> tuple[int, str]:
    """Send a request head exactly as given, and return the status and the body."""
    with socket.create_connection((at.host, at.port), 60, (source, 0)) as connection:
        connection.sendall(f"{head}\r\n\r\n".encode())
        with http.client.HTTPResponse(connection) as response:
            response.begin()
            return response.status, response.read().decode()


def get(at: HostPort, target: str, host: str = "shop.test") -> tuple[int, str]:
    return send(at, f"GET {target} HTTP/1.1\r\nHost: {host}")


def denying(table: PoolTable, **conditions: Any) -> Pool:
    return Pool("shop", table, (Rule("closed", RuleTable(answer="status 403", **conditions)),))


def test_path_rule_matches_every_spelling_and_forwards_other_targets_unchanged(
    echo: PoolTable, tools: Tools
) -> None:
    denied = [
        r"/admin/x",
        r"//admin/x",
        r"/%61dmin/x",
        r"/./admin/x",
        r"/x/../admin/x",
        r"/admin%2Fx",
        r"/x/%2e%2E/admin/",
        r"/x%2f..%2fadmin/",
        r"/../admin/x",
        r"/admin/.",
        r"/admin/x/..",
        r"/admin/../x",
        r"/admin;a=b/x",
        r"/x/..;/admin/x",
        r"/x//..;/admin/x",
        r"/x\..\admin\x",
        r"/x%2Fy/../admin/z",
        r"/%61dmin/%",
        r"/%00/../admin/x",
        r"/a/b/c/../../../admin/x",
        r"http://shop.test//admin/x",
        r"/caf%c3%a9",
        r"/%63af%C3%A9",
        r"/.git/config",
        r"/%2egit",
        r"/exact",
        r"/x/../exact?q",
    ]
    allowed = [
        "/",
        "/administrator",
        "/a//b",
        "/a%2Fb?c=/admin/",
        "/100%",
        "/a/../b",
        "/a;b",
        "/a/..%2Fb",
        "/%2561dmin/x",
        "/exact/",
        "/a+b",
    ]
    too_deep = ["/a" + f"{slash}a" * 8 + f"{slash}.." * 9 + "/admin/x" for slash in "/\\"]
    malformed = [*too_deep, "admin/x", "http://shop.test?/x"]
    paths = ("/admin/*", "/caf%C3%A9", "/.*", "/exact")
    with serving(tools, denying(echo, paths=paths)) as at:
        assert {target: get(at, target)[0] for target in denied} == dict.fromkeys(denied, 403)
        assert [json.loads(get(at, target)[1])["target"] for target in allowed] == allowed
        assert [get(at, target)[0] for target in malformed] == [400] * len(malformed)


def test_pool_rule_matches_normalized_path_for_random_spellings(echo: PoolTable, tools: Tools) -> None:
    rules = (
        Rule("public", RuleTable(answer="pool shop", paths=("/a/*",))),
        Rule("rest", RuleTable(answer="status 403")),
    )
    generator, segments = random.Random(1), ["a", "a", "%61", "b", "", ".", "..", "%2e%2E", "...", "a%2F.."]
    with serving(tools, Pool("shop", echo, rules)) as at:
        for _ in range(200):
            target = "/" + "/".join([*generator.choices(segments, k=generator.randint(1, 7)), "x"])
            normalized = posixpath.normpath(re.sub("/+", "/", unquote(target)))
            assert get(at, target)[0] == (200 if normalized.startswith("/a/") else 403), target


def test_pattern_with_unnormalized_spelling_matches_only_that_spelling(echo: PoolTable, tools: Tools) -> None:
    with serving(tools, denying(echo, paths=("//*", "/a%2Fb", "/%*"))) as at:
        assert [get(at, target)[0] for target in ("//x", "/a%2Fb", "/%41")] == [403] * 3
        assert [get(at, target)[0] for target in ("/x", "/a/b", "/A")] == [200] * 3


def test_class_matches_normalized_path(echo: PoolTable, tools: Tools) -> None:
    orders = RequestClass("orders", ClassTable(importance=1, paths=("/orders/*",)))
    with serving(tools, Pool("shop", echo, (), (orders,))) as at:
        for target in ("//orders/1", "/%6frders/1", "/orders/../report"):
            get(at, target)
        counts = parse_counts(admin_command(admin_socket_path(tools), "show table shop:classes"))
    assert {name: count.requests for name, count in counts.items()} == {"orders": 2, "-": 1}


def test_host_rule_ignores_spelling_and_supports_wildcards(echo: PoolTable, tools: Tools) -> None:
    denied = ["admin.test", "ADMIN.test:8080", "admin.test.", "admin.test.:80", "a.b.Corp.test.", "old.test"]
    with serving(tools, denying(echo, hosts=("admin.test", "*.corp.test", "Old.test.", "-f", "."))) as at:
        assert {host: get(at, "/", host)[0] for host in denied} == dict.fromkeys(denied, 403)
        assert {get(at, "/", host)[0] for host in ("corp.test", "mycorp.test", "xadmin.test")} == {200}
        assert send(at, "GET http://admin.test/ HTTP/1.0")[0] == 403
        assert get(at, "http://admin.test/")[0] in {400, 403}
        assert send(at, "GET / HTTP/1.0")[0] == 200


def test_cookie_rule_matches_name_or_value(echo: PoolTable, tools: Tools) -> None:
    expected = {"a=1; debug=": 403, "channel=-beta": 403, "channel=stable": 200, "nodebug=1": 200}
    with serving(tools, denying(echo, cookies=("debug", "channel=-beta"))) as at:
        assert {cookie: http_request(at, headers={"Cookie": cookie})[0] for cookie in expected} == expected


@pytest.mark.parametrize("trusted", [(), PROXIES])
def test_forwarding_headers_of_untrusted_client_are_replaced(
    trusted: tuple[IPv4Network, ...], echo: PoolTable, tools: Tools
) -> None:
    names = [
        "X-Forwarded-For",
        "X-Forwarded-Proto",
        "X-Forwarded-Host",
        "Forwarded",
        "X-Real-IP",
        "X_Forwarded_For",
        *("X-Forwarded_Port", "X_Real_IP", "X_Real-IP", "X-Real_IP"),
    ]
    with serving(tools, Pool("shop", echo, (OFFICE,)), trusted_proxies=trusted) as at:
        received = json.loads(http_request(at, headers=dict.fromkeys(names, "192.0.2.1"))[1])
    assert {name: value for name, value in received.items() if re.search("forwarded|real", name)} == {
        "x-forwarded-for": "127.0.0.1",
        "x-forwarded-proto": "http",
        "x-real-ip": "127.0.0.1",
    }


@pytest.mark.parametrize(("configured", "scheme"), [((), "https"), ((IPv4Network("10.0.0.0/8"),), "http")])
def test_node_default_is_trusted_unless_the_file_names_proxies(
    configured: tuple[IPv4Network, ...],
    scheme: str,
    echo: PoolTable,
    tools: Tools,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("KAGE_TRUSTED_PROXIES", f"127.0.0.1/8, {PROXIES[0]}")  # The first has host bits set.
    logged, headers = list[str](), {"X-Forwarded-Proto": "https"}
    with serving(replace(tools, log=logged.append), Pool("shop", echo), trusted_proxies=configured) as at:
        received = [http_request(at, headers=headers, source=source)[1] for source in (PROXY, "127.0.0.1")]
    assert [json.loads(body)["x-forwarded-proto"] for body in received] == [scheme, "http"]
    assert any("127.0.0.1/8 has host bits set" in line for line in logged) == (not configured)


def test_client_is_last_untrusted_address_behind_trusted_proxy(echo: PoolTable, tools: Tools) -> None:
    clients = {
        "198.51.100.1": "198.51.100.1",
        "192.0.2.1, 198.51.100.2, 127.9.0.2": "198.51.100.2",
        "2001:db8::1": "2001:db8::1",
        "192.0.2.1, unknown": PROXY,
    }
    with (
        serving(tools, Pool("shop", echo, (OFFICE,)), trusted_proxies=PROXIES) as at,
        closing(http.client.HTTPConnection(at.host, at.port, 60, (PROXY, 0))) as connection,
    ):
        for chain, client in clients.items():  # A proxy reuses one connection for different clients.
            connection.request("GET", "/", headers={"X-Forwarded-For": chain, "X-Forwarded-Proto": "https"})
            received = json.load(connection.getresponse())
            assert (received["x-real-ip"], received["x-forwarded-proto"]) == (client, "https")
            assert received["x-forwarded-for"] == f"{chain}, {PROXY}"
        assert http_request(at, headers={"X-Forwarded-For": "192.0.2.1"}, source=PROXY)[0] == 451


def test_balancing_by_client_uses_address_behind_trusted_proxy(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    table = PoolTable(members=tuple(member.at for member in members), balance="client", check="tcp")
    with serving(tools, Pool("shop", table), trusted_proxies=PROXIES) as at:
        reached = {
            (host, http_request(at, headers={"X-Forwarded-For": f"192.0.2.{host}"}, source=proxy)[1])
            for host in range(40)
            for proxy in (PROXY, "127.9.0.2")
        }
    assert (len(reached), len({backend for _, backend in reached})) == (40, 2)


def test_proxy_protocol_is_accepted_only_from_configured_sources(echo: PoolTable, tools: Tools) -> None:
    head = "PROXY TCP4 {} 127.0.7.1 4000 80\r\nGET / HTTP/1.0"
    with serving(tools, Pool("shop", echo, (OFFICE,)), proxy_protocol_from=PROXIES) as at:
        assert send(at, head.format("192.0.2.1"), PROXY)[0] == 451
        received = json.loads(send(at, head.format("198.51.100.1"), PROXY)[1])
        assert received["x-forwarded-for"] == "198.51.100.1"
        assert send(at, head.format("198.51.100.1"))[0] == 400
        assert http_request(at)[0] == 200


def test_https_redirect_keeps_host_path_and_query(echo: PoolTable, tools: Tools) -> None:
    with serving(tools, Pool("shop", echo), redirect_to_https=True, trusted_proxies=PROXIES) as at:
        headers = {"Host": "shop.test:80", "X-Forwarded-Proto": "https"}
        status, _, response = http_request(at, "/a%20b/c?d=%2F&e", method="POST", headers=headers)
        assert (status, response["Location"]) == (308, "https://shop.test/a%20b/c?d=%2F&e")
        assert http_request(at, headers=headers, source=PROXY)[0] == 200


@pytest.mark.parametrize(
    ("protocol", "http2", "negotiated"),
    [("http", True, "h2"), ("http", False, "http/1.1"), ("tcp", True, None)],
)
def test_http2_is_negotiated_only_for_http_pool(
    protocol: Any, http2: bool, negotiated: str | None, echo: PoolTable, tools: Tools
) -> None:
    certificate, key = make_pem("shop.test")
    (file := tools.site.runtime_dir / "shop.pem").write_bytes(certificate + key)
    context = ssl.create_default_context(cadata=certificate.decode())
    context.set_alpn_protocols(["h2", "http/1.1"])
    pool = Pool("shop", PoolTable(members=echo.members, protocol=protocol))
    with (
        serving(tools, pool, certificates=file, http2=http2) as at,
        socket.create_connection((at.host, at.port), 60) as connection,
        context.wrap_socket(connection, server_hostname="shop.test") as tls,
    ):
        assert tls.selected_alpn_protocol() == negotiated


@pytest.mark.parametrize("level", ["all", "errors"])
def test_access_log_has_real_client_and_no_secrets(level: str, echo: PoolTable, tools: Tools) -> None:
    down = Rule("down", RuleTable(answer="pool down", paths=("/down",)))
    pool = Pool("shop", echo, (down,), others=(Pool("down", PoolTable(members=("127.0.7.1:1",))),))
    headers = {
        "Cookie": "a=secret",
        "Authorization": "secret",
        "X-Forwarded-For": "192.0.2.1",
        "Host": "a.test",
    }
    with socket.socket(type=socket.SOCK_DGRAM) as syslog:
        syslog.bind(("127.0.0.1", 0))
        syslog.settimeout(60)
        target = f"127.0.0.1:{syslog.getsockname()[1]}"
        with serving(tools, pool, access_log=level, access_log_to=target, trusted_proxies=PROXIES) as at:
            for path in ('/a"b;jsessionid=secret?token=secret', "/down"):
                http_request(at, path, headers=headers, source=PROXY)
            entries = ""
            while "/down" not in entries or (level == "all" and "status=200" not in entries):
                entries += syslog.recv(4096).decode()
    assert f"haproxy-{tools.tag}[" in entries
    assert "client=192.0.2.1 method=GET status=503 backend=down/" in entries
    assert (r'host="a.test" path="/a\"b"' in entries) is (level == "all")
    assert "secret" not in entries


def test_requests_are_served_while_log_socket_is_missing(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    pool = Pool("shop", PoolTable(members=(members[0].at,), protocol="tcp"))
    with serving(tools, pool, access_log_to=str(tools.site.runtime_dir / "missing")) as at:
        assert [http_get(at) for _ in range(3)] == ["app-01"] * 3
