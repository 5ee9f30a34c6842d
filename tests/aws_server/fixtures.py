"""Pytest fixtures for the fake AWS server. Each folder's conftest.py imports the fixtures that it needs.

The function-scoped fixtures keep a test on the local host by refusing connections to non-loopback addresses.
"""

import gc
import socket
from collections.abc import Iterator
from functools import cache
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest

from agent.aws.setup import ModelFileLoader
from tests.aws_server import AwsServer, World

KEY = "AKIANODE"


@pytest.fixture(scope="session")
def aws_process() -> Iterator[AwsServer]:
    """Run one fake AWS server for the whole test session. Tests should use `aws_server`, which resets it.

    All AWS sessions share the decoded service models, because decoding the EC2 model takes longer than most
    tests.
    """
    load_file = ModelFileLoader.load_file

    @cache
    def load_once(file_path: str) -> Any:
        model = load_file(ModelFileLoader(), file_path)
        gc.freeze()  # Exempt the model's 100,000 long-lived objects from garbage collection.
        return model

    # Only service models are shared, because botocore modifies the other files after loading them.
    def load(files: ModelFileLoader, file_path: str) -> Any:
        # A client removes the bucket from the paths of the S3 model, by which moto routes its requests.
        is_shared = file_path.endswith("/service-2") and "/s3/" not in file_path
        return load_once(file_path) if is_shared else load_file(files, file_path)

    with AwsServer() as server, pytest.MonkeyPatch.context() as patch:
        gc.freeze()  # Exempt moto's long-lived objects from garbage collection too.
        patch.setattr(ModelFileLoader, "load_file", load)
        yield server


@pytest.fixture
def aws_server(
    aws_process: AwsServer, only_loopback: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> AwsServer:
    """Reset the fake AWS server, and set environment variables that direct every AWS client to it."""
    aws_process.control.reset()
    for name in (
        "AWS_PROFILE",
        "AWS_SESSION_TOKEN",
        "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
        "AWS_ENDPOINT_URL_EC2",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_ENDPOINT_URL", aws_process.url)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "no-config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "no-credentials"))
    return aws_process


@pytest.fixture
def world(aws_server: AwsServer) -> World:
    """Create the AWS resources of the reference cluster, without leaving the setup calls in the journal."""
    return aws_server.load_reference_cluster()


@pytest.fixture
def only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail the test if it connects to anything other than a loopback address or a Unix socket."""
    connect = socket.socket.connect

    def guarded(self: socket.socket, address: Any) -> None:
        assert self.family == socket.AF_UNIX or ip_address(address[0]).is_loopback, (
            f"left loopback: {address}"
        )
        connect(self, address)

    monkeypatch.setattr(socket.socket, "connect", guarded)
