"""Tests for the check that security groups allow the required traffic between the nodes in both
directions.
"""

from dataclasses import replace

import pytest

from agent.doctor.cloud import SecurityGroupRule
from agent.doctor.contract import DoctorOutcome
from agent.doctor.networks import check_security_groups, required_flows
from tests.doctor.example_account import ALLOW_ALL, GOOD, MIRROR, config, group, problems, rule

MINIMAL_RULES = (rule("udp", 7400, 7400, "10.0.0.0/16"), rule("tcp", 7000, 8000, "10.0.3.4/32"))


def blocked_flows(
    incoming: tuple[SecurityGroupRule, ...], outgoing: tuple[SecurityGroupRule, ...] = (ALLOW_ALL,)
) -> list[str]:
    """Return the problems that the check reports when db-02's security group has these rules."""
    cloud = replace(GOOD, groups=group("sg-1") | group("sg-2", incoming, outgoing))
    return [each.text for each in problems(check_security_groups(config(), cloud))]


def test_required_flows_cover_heartbeats_messages_and_mirrors_both_ways() -> None:
    wanted = {
        (need.purpose, need.protocol, need.port, need.sender) for need in required_flows(config(MIRROR))
    }
    kinds = (("heartbeats", "udp", 7400), ("messages", "tcp", 7400), ("mirror it", "tcp", 10_809))
    assert wanted == {(*kind, node) for kind in kinds for node in ("db-01", "db-02")}


def test_allow_all_and_minimal_rules_both_pass() -> None:
    assert blocked_flows((ALLOW_ALL,)) == []
    assert blocked_flows(MINIMAL_RULES) == []


def test_rule_referencing_peer_security_group_passes() -> None:
    assert blocked_flows((rule("-1", None, None, groups=("sg-1",)),)) == []
    assert (
        blocked_flows((rule("6", 0, 65_535, groups=("sg-1",)), rule("17", 7400, 7400, groups=("sg-1",))))
        == []
    )
    assert len(blocked_flows((rule("-1", None, None, groups=("sg-9",)),))) == 2


@pytest.mark.parametrize(
    "incoming",
    [
        (rule("tcp", 7400, 7400, "10.0.3.4/32"),),  # No rule allows UDP.
        (*MINIMAL_RULES[1:], rule("udp", 7401, 7500, "10.0.3.4/32")),
        (*MINIMAL_RULES[1:], rule("udp", 7400, 7400, "10.0.6.0/24")),
    ],
)
def test_blocked_inbound_heartbeats_are_reported(incoming: tuple[SecurityGroupRule, ...]) -> None:
    (text,) = blocked_flows(incoming)
    assert text == (
        "heartbeats (UDP 7400) from db-01 to db-02 on eni-0: no security group allows this traffic into eni-2"
    )


def test_blocked_outbound_traffic_is_reported_with_fix_command() -> None:
    outgoing = (rule("udp", 7400, 7400, "0.0.0.0/0"),)
    cloud = replace(GOOD, groups=group("sg-1") | group("sg-2", outgoing=outgoing))
    (closed,) = problems(check_security_groups(config(), cloud))
    assert closed.text == (
        "messages (TCP 7400) from db-02 to db-01 on eni-0: no security group allows this traffic out of eni-2"
    )
    assert closed.remedy == (
        "aws ec2 authorize-security-group-egress --group-id sg-2 --ip-permissions "
        "'IpProtocol=tcp,FromPort=7400,ToPort=7400,IpRanges=[{CidrIp=10.0.3.4/32}]'"
    )


def test_rule_with_prefix_list_is_unknown() -> None:
    cloud = replace(
        GOOD, groups=group("sg-1") | group("sg-2", (rule("-1", None, None, prefix_lists=("pl-1",)),))
    )
    outcomes = [each.outcome for each in problems(check_security_groups(config(), cloud))]
    assert outcomes == [DoctorOutcome.UNKNOWN, DoctorOutcome.UNKNOWN]
