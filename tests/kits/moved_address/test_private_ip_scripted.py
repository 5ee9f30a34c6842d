"""Tests of the `private-ip` kit with a scripted AWS: slow address moves, and finding a device's ENI."""

import asyncio
from ipaddress import IPv4Address

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, NotShownYet, Tools, Unanswered
from recovery_kits.private_ip import PrivateIpKit, PrivateIpParameters
from tests.kits.aws_harness import no_command
from tests.kits.moved_address.scripted import ADDRESS, Devices, SlowAws

LOCAL_ENI, PEER_ENI = "eni-00000000000000003", "eni-00000000000000001"


def kit(aws: SlowAws, interface: str | None = LOCAL_ENI) -> PrivateIpKit:
    tools = Tools(tag="private-ip-app", node="db-03", run=no_command, aws=aws)
    return PrivateIpKit(PrivateIpParameters(address=IPv4Address(ADDRESS), interface=interface), tools)


def test_restore_waits_until_address_has_moved() -> None:
    aws = SlowAws(PEER_ENI, polls_until_moved=2)
    asyncio.run(kit(aws).restore())
    assert aws.holder == LOCAL_ENI


def test_slow_move_raises_not_shown_yet_and_later_passes_check() -> None:
    aws = SlowAws(PEER_ENI, polls_until_moved=4)
    ours = kit(aws)
    with pytest.raises(
        NotShownYet, match=r"does not report the new state yet: 10\.0\.3\.50 is assigned to no ENI"
    ):
        asyncio.run(ours.restore())
    assert [asyncio.run(ours.quick_check()).health for _ in range(2)] == [Health.UNKNOWN, Health.OK]
    assert aws.holder == LOCAL_ENI


def test_interface_is_resolved_from_device() -> None:
    aws = SlowAws(PEER_ENI, known=Devices({"eth0": LOCAL_ENI}))
    asyncio.run(kit(aws, interface=None).restore())
    assert aws.holder == LOCAL_ENI
    assert asyncio.run(kit(aws, interface=None).quick_check()).health is Health.OK


def test_interface_attached_after_agent_start_is_found() -> None:
    aws = SlowAws(PEER_ENI, fresh=Devices({"eth0": LOCAL_ENI}))
    asyncio.run(kit(aws, interface=None).restore())
    assert aws.holder == LOCAL_ENI


def test_missing_device_fails_without_calling_aws() -> None:
    aws = SlowAws(PEER_ENI, fresh=Devices({"eth1": LOCAL_ENI}))
    with pytest.raises(KitError, match="the network device eth0 does not exist") as caught:
        asyncio.run(kit(aws, interface=None).restore())
    assert not isinstance(caught.value, Unanswered)
    assert asyncio.run(kit(aws, interface=None).quick_check()).health is Health.FAILED
    assert aws.calls == []


def test_metadata_outage_is_inconclusive_and_makes_no_calls() -> None:
    aws = SlowAws(PEER_ENI)
    with pytest.raises(Unanswered, match="instance metadata"):
        asyncio.run(kit(aws, interface=None).restore())
    assert asyncio.run(kit(aws, interface=None).quick_check()).health is Health.UNKNOWN
    assert aws.calls == []
