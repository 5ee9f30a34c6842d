"""Tests of the session's background refresher, which renews credentials and detects newly attached
interfaces.
"""

import asyncio
import errno
import logging
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from agent.aws import AwsError, AwsSession
from agent.aws import credentials as credentials_module
from agent.aws import refresh as upkeep_module
from agent.aws import session as session_module
from tests.aws.conftest import LONG_TIMEOUTS
from tests.aws_server import REGION, AwsServer, MetadataServer
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TIMEOUT_S = 20.0


@pytest.fixture
def session(
    aws_server: AwsServer, imds: MetadataServer, monkeypatch: pytest.MonkeyPatch
) -> Iterator[AwsSession]:
    """Yield a session that polls every 20 ms and whose credentials come from IMDS and always need renewal."""
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setattr(upkeep_module, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(credentials_module, "RENEW_BEFORE_S", 10 * 365 * 86_400)
    issue_credentials(imds, "ASIA1")
    with closing(AwsSession(REGION, **LONG_TIMEOUTS)) as session:
        yield session
    # A leftover thread would otherwise query an IMDS endpoint other than this test's fake.
    for threads in {session._threads, session._call_threads}:
        threads.shutdown(wait=True)


def issue_credentials(imds: MetadataServer, key: str) -> None:
    secret = {"AccessKeyId": key, "SecretAccessKey": "hush", "Token": "hush"}
    life = {"Code": "Success", "Type": "AWS-HMAC", "Expiration": "2030-01-01T00:00:00Z"}
    imds.profile = replace(imds.profile, credentials=secret | life)


async def calls_until_signed_by(session: AwsSession, aws_server: AwsServer, key: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            await session.ec2("describe_vpcs")
            if aws_server.control.journal()[-1].key == key:
                return
            await asyncio.sleep(0.02)


def test_credentials_are_renewed_while_idle_and_used_by_later_calls(
    runner: asyncio.Runner, aws_server: AwsServer, imds: MetadataServer, session: AwsSession
) -> None:
    async def scene() -> None:
        await session.ec2("describe_vpcs")
        assert aws_server.control.journal()[-1].key == "ASIA1"
        issue_credentials(imds, "ASIA2")
        asked = imds.requests
        await until(lambda: imds.requests > asked + 6)
        await calls_until_signed_by(session, aws_server, "ASIA2")

    runner.run(scene())


def test_imds_outage_keeps_cached_credentials_and_logs_one_warning(
    runner: asyncio.Runner,
    aws_server: AwsServer,
    imds: MetadataServer,
    session: AwsSession,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING, "agent.aws")

    async def scene() -> None:
        await session.ec2("describe_vpcs")
        imds.down = True
        asked = imds.requests
        await until(lambda: imds.requests > asked + 5)
        await session.ec2("describe_vpcs")
        assert aws_server.control.journal()[-1].key == "ASIA1"
        issue_credentials(imds, "ASIA2")
        imds.down = False
        await calls_until_signed_by(session, aws_server, "ASIA2")

    runner.run(scene())
    told = [record.getMessage() for record in caplog.records if record.name == "agent.aws.refresh"]
    assert len(told) == 1
    assert (
        "cannot renew the AWS credentials of this node; the current "
        "credentials remain valid until they expire" in told[0]
    )
    assert "hush" not in caplog.text


def test_newly_attached_interface_is_detected_without_restart(
    runner: asyncio.Runner, imds: MetadataServer, session: AwsSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The interface is found even if IMDS lists it later than the kernel does."""
    links = frozenset({"00:00:00:00:00:00"})
    monkeypatch.setattr(session_module, "local_mac_addresses", lambda: links)

    async def scene() -> None:
        nonlocal links
        await session.warm_up()
        first = await session.identity()
        links |= {"02:00:00:00:00:0c"}
        await until(lambda: session._machine is not first)
        imds.profile = replace(
            imds.profile, interfaces={**imds.profile.interfaces, "02:00:00:00:00:0c": "eni-0c"}
        )
        await until(lambda: "eni-0c" in (session._machine or first).interfaces.values())

    runner.run(scene())


def test_identity_is_not_reread_while_links_are_unchanged(
    runner: asyncio.Runner, aws_server: AwsServer, imds: MetadataServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = 0

    def links() -> frozenset[str]:
        nonlocal looks
        looks += 1
        return frozenset({"00:00:00:00:00:00"})

    monkeypatch.setattr(upkeep_module, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(session_module, "local_mac_addresses", links)

    async def scene(session: AwsSession) -> None:
        await session.warm_up()
        asked, called = imds.requests, len(aws_server.control.journal())
        await until(lambda: looks > 20)
        assert (imds.requests, len(aws_server.control.journal())) == (asked, called)

    with closing(AwsSession(REGION)) as session:
        runner.run(scene(session))


def test_refresher_survives_file_descriptor_exhaustion(
    runner: asyncio.Runner, imds: MetadataServer, session: AwsSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = 0

    def none_left() -> None:
        nonlocal looks
        looks += 1
        raise OSError(errno.EMFILE, "Too many open files")

    async def scene() -> None:
        machine = await session.identity()
        await session.load("ec2")
        monkeypatch.setattr("agent.aws.metadata.psutil.net_if_addrs", none_left)
        await until(lambda: looks > 2)
        with pytest.raises(AwsError) as caught:
            machine.interface("eth0")
        assert caught.value.unanswered

    runner.run(scene())


def test_refresher_stops_when_session_closes(
    runner: asyncio.Runner, imds: MetadataServer, session: AwsSession
) -> None:
    async def scene() -> None:
        await session.load("ec2")
        session.close()
        await asyncio.sleep(0)
        await until(lambda: "aws upkeep" not in {task.get_name() for task in asyncio.all_tasks()})

    runner.run(scene())
