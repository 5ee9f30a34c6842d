"""Tests of the webhook destination over real sockets: signatures, TLS, timeouts, and errors that reveal no
secrets.
"""

import hashlib
import hmac
import json
import socket
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from agent.config.schema.notify import WebhookParameters
from agent.notify.contract import NotSentError
from agent.notify.webhook.destination import SIGNATURE_HEADER, WebhookDestination
from tests.notify.messages import make_message
from tests.notify.servers import make_certificate, raw_tcp_server, server_context, web_server
from tests.support.ports import free_port
from tests.support.waiting import on_loop, until

TOKEN = "T0KEN"


def webhook(
    port: int,
    *,
    scheme: str = "http",
    secret_file: Path | None = None,
    ca_file: Path | None = None,
    limit_ms: int = 10_000,
) -> WebhookDestination:
    url = f"{scheme}://127.0.0.1:{port}/hook/{TOKEN}?to=ops"
    return WebhookDestination(
        WebhookParameters(url=url, secret_file=secret_file, ca_file=ca_file, limit_ms=limit_ms)
    )


async def send_error(hook: WebhookDestination) -> str:
    with pytest.raises(NotSentError) as caught:
        await hook.send(make_message())
    assert TOKEN not in str(caught.value)
    assert caught.value.__suppress_context__ or caught.value.__cause__ is None
    return str(caught.value)


@on_loop
async def test_webhook_posts_json_and_signs_it_if_secret_is_set(secret_file: Path) -> None:
    with web_server() as web:
        await webhook(web.port, secret_file=secret_file).send(make_message())
        await webhook(web.port).send(make_message())
    signed, plain = web.posts
    assert signed.path == f"/hook/{TOKEN}?to=ops"
    assert signed.headers["Content-Type"] == "application/json"
    assert signed.headers["Host"] == f"127.0.0.1:{web.port}"
    assert json.loads(signed.body)["kind"] == "resource-failed"
    expected = hmac.new(b"swordfish", signed.body, hashlib.sha256).hexdigest()
    assert signed.headers[SIGNATURE_HEADER] == f"sha256={expected}"
    assert SIGNATURE_HEADER not in plain.headers
    assert b"swordfish" not in signed.body


@on_loop
async def test_https_webhook_requires_trusted_certificate(certificate: tuple[Path, Path]) -> None:
    with web_server(server_context(certificate)) as web:
        await webhook(web.port, scheme="https", ca_file=certificate[0]).send(make_message())
        assert len(web.posts) == 1
        assert "certificate is not trusted: self-signed" in await send_error(
            webhook(web.port, scheme="https")
        )
        assert len(web.posts) == 1


@on_loop
async def test_private_ca_without_key_usage_is_trusted(tmp_path: Path) -> None:
    authority, other = (make_certificate(tmp_path, name, "ca.test") for name in ("authority", "other"))
    issued = make_certificate(tmp_path, "server", "127.0.0.1", issuer=authority)
    with web_server(server_context(issued)) as web:
        for trusted in (authority, issued):
            await webhook(web.port, scheme="https", ca_file=trusted[0]).send(make_message())
        assert "is not trusted" in await send_error(webhook(web.port, scheme="https", ca_file=other[0]))
    assert len(web.posts) == 2


@on_loop
async def test_certificate_for_another_hostname_is_rejected(certificate: tuple[Path, Path]) -> None:
    with web_server(server_context(certificate)) as web:
        url = f"https://localhost:{web.port}/"
        why = await send_error(WebhookDestination(WebhookParameters(url=url, ca_file=certificate[0])))
    assert "is not trusted" in why
    assert not web.posts


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (500, "returned HTTP 500 (Internal Server Error)"),
        (301, "returned HTTP 301 (Moved Permanently) (set `url` to the target of the redirect)"),
        (403, "(check that the agent and the receiver use the same secret)"),
        (599, "returned HTTP 599 (unknown)"),
    ],
)
@on_loop
async def test_only_2xx_succeeds_and_redirects_are_not_followed(status: int, words: str) -> None:
    with web_server() as web:
        web.status = status
        assert words in await send_error(webhook(web.port))
        assert len(web.posts) == 1
        web.status = 204
        await webhook(web.port).send(make_message())


def trickle(connection: socket.socket) -> None:
    """Send one byte every 20 ms until the client disconnects."""
    while connection.send(b"H"):
        time.sleep(0.02)


def silence(connection: socket.socket) -> None:
    while connection.recv(4096):
        pass


def endless_100_continue(connection: socket.socket) -> None:
    while connection.send(b"HTTP/1.1 100 Continue\r\n\r\n"):
        time.sleep(0.02)  # Newer versions of Python give up after a number of these responses.


@pytest.mark.parametrize("manners", [trickle, silence, endless_100_continue])
@on_loop
async def test_stalling_server_times_out_without_leaking_thread(
    manners: Callable[[socket.socket], None],
) -> None:
    with raw_tcp_server(manners) as port:
        hook = webhook(port, limit_ms=200)
        # If an attempt leaked its thread, the next attempt would fail with a different error.
        for _ in range(3):
            why = await send_error(hook)
            assert "did not respond within 0.2 s" in why or "timed out" in why
            await until(lambda: all(each.done() for each in hook._threads._pending))


@pytest.mark.parametrize(
    "said", [b"", b"\x16\x03\x01", b"SSH-2.0-x\r\n", b"HTTP/1.1 abc\r\n\r\n", b"x" * 200_000]
)
@on_loop
async def test_malformed_http_response_fails_send(said: bytes) -> None:
    def answer(connection: socket.socket) -> None:
        connection.recv(65_536)
        connection.sendall(said)

    with raw_tcp_server(answer) as port:
        await send_error(webhook(port))


@on_loop
async def test_refused_connection_is_reported_without_url_path() -> None:
    assert "Connection refused" in await send_error(webhook(free_port()))


@pytest.mark.parametrize(
    ("mode", "content", "words"),
    [
        (0o444, b"x\n", "has mode 0444, but a secret file must have mode 0400 or 0600 (chmod 0400"),
        (0o400, b"", "must be 1 to 4096 bytes long"),
        (0o400, "pässword\n".encode("latin-1"), "is not UTF-8 text"),
        (0o400, b"x" * 5_000, "must be 1 to 4096 bytes long"),
    ],
)
@on_loop
async def test_insecure_or_invalid_secret_file_prevents_sending(
    tmp_path: Path, mode: int, content: bytes, words: str
) -> None:
    path = tmp_path / "secret"
    path.write_bytes(content)
    path.chmod(mode)
    with web_server() as web:
        assert words in await send_error(webhook(web.port, secret_file=path))
        assert "cannot open" in await send_error(webhook(web.port, secret_file=tmp_path / "none"))
        assert "is not a regular file" in await send_error(webhook(web.port, secret_file=tmp_path))
    assert not web.posts


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@on_loop
async def test_secret_file_in_windows_encoding_yields_same_signature(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "secret").write_bytes("swordfish\r\n".encode(encoding))
    (tmp_path / "secret").chmod(0o400)
    with web_server() as web:
        await webhook(web.port, secret_file=tmp_path / "secret").send(make_message())
    (post,) = web.posts
    assert (
        post.headers[SIGNATURE_HEADER] == f"sha256={hmac.new(b'swordfish', post.body, 'sha256').hexdigest()}"
    )


def test_webhook_parameters_repr_hides_url() -> None:
    assert TOKEN not in repr(WebhookParameters(url=f"https://hooks.example.com/{TOKEN}"))
