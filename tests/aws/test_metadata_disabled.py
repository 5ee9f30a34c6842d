"""Tests that AWS_EC2_METADATA_DISABLED stops every request to the instance metadata service."""

import select
import socket
from collections.abc import Callable, Iterator

import pytest

from agent.aws import AwsError, metadata
from agent.aws.credentials import node_credentials
from agent.aws.scheduled_events import read_announcements
from agent.doctor.role import unprivileged_user_reaches_imds


@pytest.fixture
def was_contacted(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], bool]]:
    """Disable IMDS, and yield a function that returns whether its endpoint has received a connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setenv(metadata.ENDPOINT_VARIABLE, f"http://127.0.0.1:{server.getsockname()[1]}")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "True")
        yield lambda: bool(select.select([server], [], [], 0)[0])


@pytest.mark.parametrize(
    "read", [metadata.read_machine, metadata.read_account, metadata.require_no_role, read_announcements]
)
def test_read_is_inconclusive_and_names_the_variable(
    read: Callable[[float], object], was_contacted: Callable[[], bool]
) -> None:
    with pytest.raises(AwsError, match="AWS_EC2_METADATA_DISABLED") as caught:
        read(0.1)
    assert caught.value.unanswered
    assert not was_contacted()


def test_doctor_and_credentials_open_no_connection(was_contacted: Callable[[], bool]) -> None:
    assert not metadata.is_imds_reachable(1)
    assert "AWS_EC2_METADATA_DISABLED" in str(unprivileged_user_reaches_imds(1))
    with pytest.raises(AwsError, match=r"no AWS credentials.*AWS_EC2_METADATA_DISABLED"):
        node_credentials().renew()
    assert not was_contacted()


@pytest.mark.parametrize("value", ["", "false", "1"])
def test_other_values_leave_imds_enabled_as_in_botocore(
    value: str, was_contacted: Callable[[], bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", value)
    assert metadata.is_imds_reachable(30)
    assert was_contacted()
