"""Tests that the session reads proxy, VPC endpoint, FIPS and dual-stack settings from the environment, like
the AWS CLI.
"""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest
from botocore.utils import IMDSFetcher

from agent.aws import AwsError, AwsFault, AwsSession, metadata
from recovery_kits.contract import ALWAYS, Service
from tests.aws_server import REGION, AwsServer, World

pytestmark = pytest.mark.slow

PROXY_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")


class Proxy(ThreadingHTTPServer):
    """An HTTP proxy that forwards plain HTTP, rejects CONNECT, and records the target of each request.

    Use it as a context manager.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _ProxyHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[str] = []
        self._thread = threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.05})

    def __enter__(self) -> Proxy:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self._thread.join()
        self.server_close()


class _ProxyHandler(BaseHTTPRequestHandler):
    server: Proxy

    def do_CONNECT(self) -> None:
        self.server.requests.append(f"CONNECT {self.path}")
        self.send_error(403)

    def do_POST(self) -> None:
        target = urlsplit(self.path)
        self.server.requests.append(f"POST {target.netloc}")
        body = self.rfile.read(int(self.headers["Content-Length"]))
        with closing(HTTPConnection(target.netloc, timeout=10)) as onward:
            onward.request("POST", target.path, body, dict(self.headers))
            answer = onward.getresponse()
            content = answer.read()
        self.send_response(answer.status)
        self.send_header("Content-Type", answer.headers["Content-Type"])
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 (the base class's name)
        """Suppress request logging."""


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    for name in PROXY_VARIABLES:
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.lower(), raising=False)
    with Proxy() as server:
        yield server


def endpoint(runner: asyncio.Runner, session: AwsSession, service: Service) -> str:
    return runner.run(session.load(service)).endpoint


def test_mutating_call_reaches_aws_through_http_proxy(
    runner: asyncio.Runner,
    aws_server: AwsServer,
    proxy: Proxy,
    session: AwsSession,
    world: World,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HTTP_PROXY", proxy.url)
    change = session.ec2(
        "replace_route",
        authority=ALWAYS,
        RouteTableId=world.route_tables[0],
        DestinationCidrBlock=world.destination,
        NetworkInterfaceId=world.node("db-02").interfaces[0].id,
    )
    assert runner.run(change)["ResponseMetadata"]["HTTPStatusCode"] == 200
    assert proxy.requests == [f"POST 127.0.0.1:{aws_server.port}"]
    assert len(aws_server.control.journal("ec2:ReplaceRoute")) == 1


def test_rejected_https_proxy_tunnel_is_network_error(
    runner: asyncio.Runner, proxy: Proxy, session: AwsSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv("HTTPS_PROXY", proxy.url)
    with pytest.raises(AwsError, match="ProxyConnectionError") as caught:
        runner.run(session.ec2("describe_vpcs"))
    assert caught.value.kind is AwsFault.NETWORK
    assert proxy.requests == [f"CONNECT ec2.{REGION}.amazonaws.com:443"]


def test_host_listed_in_no_proxy_bypasses_proxy(
    runner: asyncio.Runner,
    aws_server: AwsServer,
    proxy: Proxy,
    session: AwsSession,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HTTP_PROXY", proxy.url)
    monkeypatch.setenv("NO_PROXY", "169.254.169.254,127.0.0.1")
    runner.run(session.ec2("describe_vpcs"))
    assert proxy.requests == []
    assert len(aws_server.control.journal("ec2:DescribeVpcs")) == 1


def test_service_endpoint_url_overrides_global_endpoint_url(
    runner: asyncio.Runner, session: AwsSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "https://all.example")
    monkeypatch.setenv("AWS_ENDPOINT_URL_EC2", "https://vpce-1.ec2.example")
    monkeypatch.setenv("AWS_ENDPOINT_URL_ELASTIC_LOAD_BALANCING_V2", "https://vpce-2.elb.example")
    assert endpoint(runner, session, "ec2") == "https://vpce-1.ec2.example"
    assert endpoint(runner, session, "elbv2") == "https://vpce-2.elb.example"
    assert endpoint(runner, session, "sts") == "https://all.example"


@pytest.mark.parametrize(
    ("variable", "region", "host"),
    [
        ("AWS_USE_FIPS_ENDPOINT", "us-east-1", "https://ec2-fips.us-east-1.amazonaws.com"),
        ("AWS_USE_DUALSTACK_ENDPOINT", REGION, f"https://ec2.{REGION}.api.aws"),
    ],
)
def test_environment_selects_fips_and_dual_stack_endpoints(
    runner: asyncio.Runner,
    aws_server: AwsServer,
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    region: str,
    host: str,
) -> None:
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv(variable, "true")
    with closing(AwsSession(region)) as session:
        assert endpoint(runner, session, "ec2") == host


@pytest.mark.parametrize("mode", ["IPv4", "IPv6", "ipv6"])
def test_imds_url_matches_botocore_in_each_endpoint_mode(monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    """The test only compares the URLs and sends no request."""
    monkeypatch.delenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", raising=False)
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", mode)
    botocores = IMDSFetcher(config={"ec2_metadata_service_endpoint_mode": mode.lower()}).get_base_url()
    assert metadata._url() == botocores.rstrip("/")
