"""Tests of AWS calls over TLS. Real AWS calls always use TLS, but the fake AWS server uses plain HTTP."""

import asyncio
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from agent.aws import AwsError, AwsSession
from recovery_kits.contract import ALWAYS
from tests.aws.conftest import LONG_TIMEOUTS
from tests.aws_server import REGION
from tests.notify.servers import make_certificate, server_context


class _Ec2(BaseHTTPRequestHandler):
    """A fake EC2 request handler that accepts every request and then closes the connection."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"<ReplaceRouteResponse/>")

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 (the base class's name)
        """Suppress request logging."""


@pytest.fixture
def certificate(only_loopback: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Start a fake EC2 endpoint with TLS, direct AWS calls to it, and yield the path of its certificate."""
    made = make_certificate(tmp_path, "ec2", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), _Ec2) as server:
        server.socket = server_context(made).wrap_socket(server.socket, server_side=True)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIA")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hush")
        serving = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
        serving.start()
        yield made[0]
        server.shutdown()
        serving.join()


async def replace_routes(tables: int) -> None:
    with closing(AwsSession(REGION, **LONG_TIMEOUTS)) as aws:
        await asyncio.gather(
            *(aws.ec2("replace_route", authority=ALWAYS, RouteTableId=f"rtb-{n}") for n in range(tables))
        )


def test_ca_bundle_is_loaded_once_for_all_connections(
    certificate: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, files = ssl.SSLContext.load_verify_locations, list[str]()

    def counted(context: ssl.SSLContext, file: str, *more: Any) -> None:
        files.append(file)
        read(context, file, *more)

    monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", counted)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(certificate))
    asyncio.run(replace_routes(4))
    assert files == [str(certificate)]


def test_call_to_untrusted_server_fails_certificate_verification(
    certificate: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_CA_BUNDLE", str(make_certificate(tmp_path, "other", "127.0.0.1")[0]))
    with pytest.raises(AwsError, match="CERTIFICATE_VERIFY_FAILED"):
        asyncio.run(replace_routes(1))
