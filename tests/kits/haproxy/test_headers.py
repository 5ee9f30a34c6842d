"""Tests of the headers of health checks and of replaced error pages."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import Tools
from tests.kits.haproxy.clients import free_address, http_request, serving
from tests.kits.haproxy.test_pool_settings import accept_with, listener, shop

CHALLENGES = ['Digest realm="a", nonce="b"', 'Basic realm="shop"']
RESPONSES = {
    "login": (
        401,
        [*(("WWW-Authenticate", text) for text in CHALLENGES), ("Set-Cookie", "a=1"), ("ETag", "x")],
    ),
    "busy": (503, [("Retry-After", "7")]),
    "closed": (503, []),
    "ntlm": (401, [("WWW-Authenticate", "NTLM abc")]),
    "cookies": (403, [("Set-Cookie", f"c{number}=1") for number in range(7)]),
    "large": (403, [("Set-Cookie", "c=" + "x" * 3_000)]),
}


def test_replaced_error_page_keeps_needed_headers(tools: Tools, tmp_path: Path) -> None:
    """A second load balancer is the backend."""
    raw = tuple(
        f"frontend: http-request return status {status} content-type text/plain string original "
        + "".join(f"hdr {name} '{value}' " for name, value in headers)
        + f"if {{ path /{path} }}"
        for path, (status, headers) in RESPONSES.items()
    )
    (page := tmp_path / "page.html").write_text(text := "x" * 14_000)
    with serving(replace(tools, tag="inner"), shop(free_address()), raw=raw) as inner:
        pages = (f"4xx {page}", f"5xx {page}")
        settings = PoolTable(members=(str(inner),), check="tcp", error_pages=pages, replace_errors=True)
        with serving(tools, Pool("shop", settings)) as at:
            found = {path: http_request(at, f"/{path}") for path in RESPONSES}
    assert [status for status, _, _ in found.values()] == [status for status, _ in RESPONSES.values()]
    assert [path for path, (_, body, _) in found.items() if body != text] == ["ntlm", "cookies"]
    login = found["login"][2]
    assert (login.get_all("WWW-Authenticate"), login["Set-Cookie"], login["ETag"]) == (
        CHALLENGES,
        "a=1",
        None,
    )
    assert [found[path][2].get_all("Retry-After") for path in ("busy", "closed")] == [["7"], ["30"]]


@pytest.mark.parametrize(
    "check", [{"check_host": "a.test", "check_body": "a"}, {"check": "grpc", "protocol": "tcp"}]
)
def test_health_check_sends_headers_verbatim(tools: Tools, check: dict[str, Any]) -> None:
    value = "Bearer 100%[src] 'a'  \"b\" #c $HOME \\n"
    headers = (*(f"X-{number}: a" for number in range(15)), f"Authorization: {value}")
    with listener() as (member, server), serving(tools, shop(member, check_headers=headers, **check)):
        connection, request = accept_with(server, b"HOME")
        connection.close()
    assert value.encode() in request.partition(b"authorization")[2]
