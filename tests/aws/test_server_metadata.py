"""Tests that the fake instance metadata service is as strict as the real service with IMDSv2 required."""

from collections.abc import Iterator
from contextlib import closing
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from tests.aws_server import AwsServer, MetadataServer, Profile, World
from tests.aws_server.metadata import DETACHED_MAC

PROFILE = Profile(
    instance_id="i-1",
    availability_zone="ap-northeast-1a",
    region="ap-northeast-1",
    interfaces={"02:00:00:00:00:01": "eni-1", "02:00:00:00:00:02": "eni-2"},
    credentials={"AccessKeyId": "AKIA1"},
)


@pytest.fixture
def imds() -> Iterator[MetadataServer]:
    with MetadataServer(PROFILE) as server:
        yield server


def fetch(imds: MetadataServer, path: str, method: str = "GET", **headers: str) -> str:
    named = {f"X-aws-ec2-metadata-{name.replace('_', '-')}": value for name, value in headers.items()}
    with urlopen(Request(f"{imds.url}{path}", method=method, headers=named), timeout=5) as answer:
        return str(answer.read().decode())


def error_status(imds: MetadataServer, path: str, method: str = "GET", **headers: str) -> int:
    with pytest.raises(HTTPError) as refusal:
        fetch(imds, path, method, **headers)
    with closing(refusal.value) as answer:
        return answer.code


def test_imds_rejects_request_without_valid_token(imds: MetadataServer) -> None:
    assert error_status(imds, "/latest/meta-data/instance-id") == 401
    assert error_status(imds, "/latest/meta-data/instance-id", token="made up") == 401


@pytest.mark.parametrize("ttl", ["", "0", "21601", "soon"])
def test_imds_rejects_invalid_token_ttl(imds: MetadataServer, ttl: str) -> None:
    assert error_status(imds, "/latest/api/token", "PUT", token_ttl_seconds=ttl) == 400


def test_imds_serves_interfaces_and_role_credentials(imds: MetadataServer) -> None:
    token = fetch(imds, "/latest/api/token", "PUT", token_ttl_seconds="60")
    macs = fetch(imds, "/latest/meta-data/network/interfaces/macs/", token=token).split()
    assert macs == ["02:00:00:00:00:01/", "02:00:00:00:00:02/", f"{DETACHED_MAC}/"]
    assert (
        error_status(
            imds, f"/latest/meta-data/network/interfaces/macs/{DETACHED_MAC}/interface-id", token=token
        )
        == 404
    )
    last = f"/latest/meta-data/network/interfaces/macs/{macs[1]}interface-id"
    assert fetch(imds, last, token=token) == "eni-2"
    role = fetch(imds, "/latest/meta-data/iam/security-credentials/", token=token)
    credentials = fetch(imds, f"/latest/meta-data/iam/security-credentials/{role}", token=token)
    assert "AKIA1" in credentials
    assert error_status(imds, "/latest/meta-data/spot", token=token) == 404


def test_imds_outage_affects_one_node_and_is_reversible(aws_server: AwsServer, world: World) -> None:
    first, second = (aws_server.add_metadata(world.profile(name)) for name in ("db-01", "db-02"))
    aws_server.control.metadata_down(first.profile.instance_id, down=True)
    assert error_status(first, "/latest/api/token", "PUT", token_ttl_seconds="60") == 503
    assert fetch(second, "/latest/api/token", "PUT", token_ttl_seconds="60")
    aws_server.control.metadata_down(first.profile.instance_id, down=False)
    assert fetch(first, "/latest/api/token", "PUT", token_ttl_seconds="60")
