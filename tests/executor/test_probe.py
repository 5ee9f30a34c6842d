"""Tests of single health checks, of the parser for their HTTP responses, and of `fall` and `rise`."""

import random
import ssl
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, cast

import pytest

from agent.config.schema.health_check import HealthCheckTable
from agent.core.enums import Health
from agent.core.text.output import join_output
from agent.executor.checks.health_checks import Verdict
from agent.executor.checks.http_response import (
    MAX_BODY_BYTES,
    MAX_RESPONSE_BYTES,
    BadResponseError,
    Response,
    parse_response,
)
from agent.executor.checks.probe import Probe
from agent.process.runner import Runner
from recovery_kits.contract import Aws, Check, Run, Tools
from recovery_kits.linux import connections
from tests.support.capabilities import needs, program
from tests.support.health_server import health_server, response
from tests.support.ports import free_port
from tests.support.waiting import on_loop

OK, FAILED, UNKNOWN = Health.OK, Health.FAILED, Health.UNKNOWN


async def probe(run: Run | None = None, **settings: Any) -> Check:
    """Run a check once. Without `run`, any attempt to start a process fails the test."""
    tools = Tools(tag="web", node="a", run=cast(Run, run), aws=cast(Aws, None))
    return await Probe(HealthCheckTable(**{"timeout_ms": 30_000, **settings}), tools).run()


@pytest.mark.parametrize(
    ("reply", "settings", "health", "reason"),
    [
        (response(302), {}, OK, ""),
        (
            response(500),
            {"path": "/h?key=secret"},
            FAILED,
            "/h failed: the status is 500 instead of 200 to 399",
        ),
        (response(200), {"status": (204, 401)}, FAILED, "the status is 200 instead of 204 or 401"),
        (response(200, "state: up"), {"expect": "e: up"}, OK, ""),
        (response(200, "load (1.0"), {"expect": "(1.0"}, OK, ""),
        (response(200, "status up"), {"expect": ".*status.*up.*"}, FAILED, "does not contain"),
        (response(200, "state: down"), {"expect": "up"}, FAILED, "does not contain the text up"),
        (response(200, "x" * MAX_BODY_BYTES + "up"), {"expect": "up"}, FAILED, "does not contain"),
        (response()[:-1], {}, FAILED, "in the middle of its response"),
        (b"", {}, FAILED, "without a response"),
        (b"SSH-2.0-OpenSSH\r\n", {}, FAILED, "not HTTP/1"),
        (None, {"timeout_ms": 50}, FAILED, "timed out after 50ms"),
        (None, {"check": "tcp"}, OK, ""),
        (response(), {"check": "https"}, FAILED, "SSL"),
    ],
    ids=lambda value: "reply" if isinstance(value, bytes) else None,
)
@on_loop
async def test_network_check_result(
    reply: bytes | None, settings: dict[str, Any], health: Health, reason: str
) -> None:
    async with health_server() as server:
        server.reply = reply
        check = await probe(port=server.port, **settings)
    assert check.health is health
    assert reason in join_output(check.why, check.output)


@pytest.mark.parametrize("kind", ["http", "tcp"])
@on_loop
async def test_closed_port_fails(kind: str) -> None:
    check = await probe(check=kind, port=free_port())
    assert (check.health, check.why.rpartition(": ")[2]) == (FAILED, "Connection refused")


@on_loop
async def test_request_has_configured_path_host_and_body() -> None:
    async with health_server() as server:
        await probe(port=server.port, path="/h?x=1", host="shop.example.com", body="pïng")
    (request,) = server.requests
    assert request.startswith(b"POST /h?x=1 HTTP/1.1\r\nHost: shop.example.com\r\n")
    assert request.endswith("Content-Length: 5\r\n\r\npïng".encode())


@needs(program("openssl"))
@on_loop
async def test_https_verifies_certificate_only_with_authority(tmp_path: Path) -> None:
    certificate, key = tmp_path / "server.pem", tmp_path / "server.key"
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop -addext subjectAltName=DNS:shop"
    argv = [*request.split(), "-out", str(certificate), "-keyout", str(key)]
    subprocess.run(argv, check=True, capture_output=True, timeout=60)  # noqa: ASYNC221 (no other task runs)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    cases: list[tuple[dict[str, Any], Health]] = [
        ({"check": "https"}, OK),
        ({"tls_authority": certificate}, OK),
        ({"tls_authority": certificate, "tls_name": "shop"}, OK),
        ({"tls_authority": certificate, "tls_name": "other"}, UNKNOWN),
        ({"tls_authority": key}, UNKNOWN),
        ({"tls_authority": tmp_path / "missing.pem"}, UNKNOWN),
    ]
    async with health_server(tls=context) as server:
        assert [
            (settings, (await probe(port=server.port, **settings)).health) for settings, _ in cases
        ] == cases


@pytest.mark.parametrize(
    ("settings", "health", "reason"),
    [
        ({"command": ("/bin/sh", "-c", 'test "$KAGE_TAG@$KAGE_NODE" = web@a')}, OK, ""),
        ({"command": ("/bin/sh", "-c", "echo no quorum; exit 3")}, FAILED, "code 3: no quorum"),
        ({"command": ("/bin/sleep", "600"), "timeout_ms": 200}, FAILED, "timed out"),
        ({"command": ("/no/such",)}, UNKNOWN, "No such file"),
    ],
)
@on_loop
async def test_command_check_result(
    tmp_path: Path, settings: dict[str, Any], health: Health, reason: str
) -> None:
    check = await probe(Runner(tmp_path), **settings)
    assert check.health is health
    assert reason in join_output(check.why, check.output)


@pytest.mark.parametrize(
    ("results", "verdicts"),
    [("+--+---", "++++++-"), ("--+", "??+"), ("---+-++", "??----+"), ("+?+", "+?+"), ("---?++", "??---+")],
)
def test_verdict_applies_fall_and_rise(results: str, verdicts: str) -> None:
    healths, verdict = {"+": OK, "-": FAILED, "?": UNKNOWN}, Verdict(fall=3, rise=2)
    for result, expected in zip(results, verdicts, strict=True):
        verdict.record(Check(healths[result]))
        assert verdict.check.health is healths[expected]


def encode(rng: random.Random, body: bytes) -> tuple[bytes, bool]:
    """Return a response with random framing, and whether only the end of the connection delimits it."""
    head = rng.choice([b"", b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n"]) + b"HTTP/1.1 200 OK\r\nA: b\r\n"
    framing = rng.choice(["length", "chunks", "close"])
    if framing == "length":
        return head + b"content-LENGTH: %d\r\n\r\n" % len(body) + body, False
    if framing == "close":
        return head + b"\r\n" + body, True
    size = rng.randint(20, 9_000)
    chunks = [*(body[start : start + size] for start in range(0, len(body), size)), b""]
    framed = b"".join(b"%x;a=b\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks)
    return head + b"Transfer-Encoding: chunked\r\n\r\n" + framed, False


def test_parser_returns_whole_response_or_waits_and_survives_corruption() -> None:
    rng = random.Random(1)
    for _ in range(500):
        body = rng.randbytes(rng.choice([0, 1, 100, MAX_BODY_BYTES, 40_000]))
        (data, needs_close), expected = encode(rng, body), Response(200, body[:MAX_BODY_BYTES])
        assert parse_response(data, closed=needs_close) == expected
        assert parse_response(data[: rng.randrange(len(data))], closed=False) in (None, expected)
        corrupted = bytearray(data)
        corrupted[rng.randrange(min(len(data), 120))] = rng.randrange(256)
        with suppress(BadResponseError):
            assert parse_response(bytes(corrupted), closed=True) is not None


STATUS_LINE = b"HTTP/1.1 200 OK\r\n"
SIZED_BODY = b"Content-Length: 2\r\n\r\nok"
CHUNKED = b"Transfer-Encoding: chunked\r\n"
CHUNKS = b"\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n"
IRREGULAR_RESPONSES = {
    "bare line feeds": b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok",
    "no reason phrase": b"HTTP/1.0 200\r\n" + SIZED_BODY,
    "bytes after the body": STATUS_LINE + SIZED_BODY + b"\n",
    "space before a colon": STATUS_LINE + b"A : b\r\n" + SIZED_BODY,
    "line without a colon": STATUS_LINE + b"Warning from a script\r\n" + SIZED_BODY,
    "space in a name": STATUS_LINE + b"Cache Control: b\r\n" + SIZED_BODY,
    "control characters in a value": STATUS_LINE + b"A: b\0\r\r\n" + SIZED_BODY,
    "indented first header": STATUS_LINE + b" A: b\r\n" + SIZED_BODY,
    "two lengths": STATUS_LINE + b"Content-Length: 2\r\nContent-Length: 3\r\n\r\nok",
    "identity encoding": STATUS_LINE + b"Transfer-Encoding: identity\r\n" + SIZED_BODY,
    "repeated encoding": STATUS_LINE + CHUNKED + CHUNKED + CHUNKS,
    "list of encodings": STATUS_LINE + b"Transfer-Encoding: identity, chunked\r\n" + CHUNKS,
    "chunks with bare line feeds": STATUS_LINE + CHUNKED + CHUNKS.replace(b"\r", b""),
    "no final blank line": STATUS_LINE + CHUNKED + CHUNKS.removesuffix(b"\r\n"),
    "no line ending after a chunk": STATUS_LINE + CHUNKED + b"\r\n2\r\nok0\r\n\r\n",
    "space before a chunk extension": STATUS_LINE + CHUNKED + b"\r\n2 ;a\r\nok\r\n0\r\n\r\n",
    "invalid trailer": STATUS_LINE + CHUNKED + b"\r\n2\r\nok\r\n0\r\nbye\r\n\r\n",
}


@pytest.mark.parametrize("form", IRREGULAR_RESPONSES)
def test_parser_accepts_irregular_response_while_the_connection_is_open(form: str) -> None:
    assert parse_response(IRREGULAR_RESPONSES[form], closed=False) == Response(200, b"ok")


def test_parser_rejects_endless_headers() -> None:
    with pytest.raises(BadResponseError, match="incomplete after"):
        parse_response(b"HTTP/1.1 200 OK\r\n" + b"A: b\r\n" * (MAX_RESPONSE_BYTES // 6), closed=False)


@pytest.mark.parametrize(("reply", "count"), [(response(500), 1), (b"", 0)], ids=["answered", "unanswered"])
@on_loop
async def test_answered_check_does_not_count_as_a_new_client(monkeypatch, reply, count):
    monkeypatch.setattr(connections.os, "pread", lambda *_: b"\nTcp: 1 2 3 4 5 70 8")
    with closing(connections.AcceptCounter()) as counter:
        before = counter.read()
        async with health_server() as server:
            server.reply = reply
            await probe(port=server.port)
        assert before - counter.read() == count
