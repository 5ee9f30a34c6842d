"""Tests that `kage aws teardown` undoes `kage aws setup` with all its options, and nothing else."""

import json
from itertools import count
from typing import Any

import msgspec
import pytest

from agent.arbiters.cluster_identity import ClusterFingerprint, Fingerprints
from agent.cli.main import main
from agent.provision.aws.account import Account, Request
from tests.aws_server import REGION, Rule, iam
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world
from tests.aws_server.new_account import ROLE, create_administrator
from tests.provision.test_aws_setup import (
    NODES,
    POLICY,
    VIP,
    NewAccount,
    _detach_profile,
    account,
    peer_rules,
)

__all__ = ["account", "aws_process", "aws_server", "only_loopback", "world"]

EVERYTHING = (
    *NODES,
    *VIP,
    "--create-role",
    "--create-endpoint",
    "--notify",
    "ops@example.com",
    "--tag",
    "team=a b",
)
TOPIC = f"arn:aws:sns:{REGION}:123456789012:kagemusha-shop"


def snapshot(account: NewAccount) -> dict[str, Any]:
    """Return everything in the account that a set-up or a cluster changes."""
    call = account.call
    roles = [role["RoleName"] for role in call("iam", "list_roles")["Roles"]]
    associations = call("ec2", "describe_iam_instance_profile_associations")["IamInstanceProfileAssociations"]
    return {
        "tables": call("dynamodb", "list_tables")["TableNames"],
        "roles": {role: call("iam", "list_role_policies", RoleName=role)["PolicyNames"] for role in roles},
        "profiles": call("iam", "list_instance_profiles")["InstanceProfiles"],
        "associations": [item["InstanceId"] for item in associations],
        "routes": call("ec2", "describe_route_tables")["RouteTables"],
        "groups": call("ec2", "describe_security_groups")["SecurityGroups"],
        "unchecked": [
            item["NetworkInterfaceId"]
            for item in call("ec2", "describe_network_interfaces")["NetworkInterfaces"]
            if not item["SourceDestCheck"]
        ],
        "endpoints": [
            item
            for item in call("ec2", "describe_vpc_endpoints")["VpcEndpoints"]
            if item["State"] != "deleted"
        ],
        "topics": call("sns", "list_topics")["Topics"],
        "subscriptions": call("sns", "list_subscriptions")["Subscriptions"],
        "alarms": call("cloudwatch", "describe_alarms").get("MetricAlarms"),
        "record": [item["Name"] for item in call("ssm", "describe_parameters", MaxResults=50)["Parameters"]],
    }


def differences(account: NewAccount, before: dict[str, Any]) -> set[str]:
    return {kind for kind, state in snapshot(account).items() if state != before[kind]}


def tear_down(account: NewAccount, *options: str, name: str = "shop", confirmed: bool = True) -> int:
    confirmation = ("--vpc", account.world.vpc_id, "--assume-destroyed") if confirmed else ()
    code = main(["aws", "teardown", name, "--yes", *confirmation, *options])
    account.out, account.err = account.capsys.readouterr()
    return code


def vote(account: NewAccount, key: str, document: str = "{}") -> None:
    item = {"id": {"S": key}, "document": {"S": document}}
    account.call("dynamodb", "put_item", TableName="kagemusha-shop", Item=item)


def votes(account: NewAccount) -> list[str]:
    return [item["id"]["S"] for item in account.call("dynamodb", "scan", TableName="kagemusha-shop")["Items"]]


def launch(account: NewAccount, address: str, subnet: str = "app-a") -> str:
    image = {"ImageId": "ami-03cf127a", "MinCount": 1, "MaxCount": 1, "SecurityGroupIds": [account.group]}
    found = account.call(
        "ec2", "run_instances", **image, SubnetId=account.world.subnets[subnet], PrivateIpAddress=address
    )
    return str(found["Instances"][0]["InstanceId"])


def test_teardown_with_documented_permissions_restores_account(
    account: NewAccount, monkeypatch: pytest.MonkeyPatch
) -> None:
    _detach_profile(account)
    for name, value in create_administrator(account.server).items():
        monkeypatch.setenv(name, value)
    before = snapshot(account)
    account.server.control.enforce_iam(enforced=True)
    assert account.set_up(*EVERYTHING, "--yes") == 0, account.err
    assert account.set_up(*EVERYTHING) == 0, account.out
    assert iam.denied == []
    account.server.control.enforce_iam(enforced=False)
    assert differences(account, before) == set(before)
    assert account.call("sns", "list_tags_for_resource", ResourceArn=TOPIC)["Tags"] == [
        {"Key": "team", "Value": "a b"}
    ]
    vote(account, "shop/app")
    account.route("10.1.0.10/32", account.world.nodes[0].interfaces[0].id)
    account.server.control.enforce_iam(enforced=True)
    assert tear_down(account, "--delete-routes", "--delete-endpoint") == 0, account.err
    print(account.out)
    assert "Kept" not in account.out
    assert iam.denied == []
    account.server.control.enforce_iam(enforced=False)
    assert snapshot(account) == before
    assert tear_down(account, confirmed=False) == 0
    assert "Nothing needs to be changed" in account.out


def interrupt_after(monkeypatch: pytest.MonkeyPatch, requests: int) -> None:
    """Interrupt the command after each `requests` changes have taken effect."""
    send, numbers = Account.send, count(1)

    def send_and_interrupt(self: Account, request: Request) -> None:
        send(self, request)
        if next(numbers) % requests == 0:
            raise KeyboardInterrupt

    monkeypatch.setattr(Account, "send", send_and_interrupt)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("requests", [7, pytest.param(1, marks=pytest.mark.long)])
def test_interrupted_commands_continue(
    account: NewAccount, monkeypatch: pytest.MonkeyPatch, requests: int
) -> None:
    _detach_profile(account)
    before = snapshot(account)
    interrupt_after(monkeypatch, requests)
    assert any(account.set_up(*EVERYTHING, "--yes") == 0 for _ in range(50)), account.err
    assert differences(account, before) == set(before)
    assert any(tear_down(account, "--delete-endpoint") == 0 for _ in range(50)), account.err
    assert snapshot(account) == before


@pytest.mark.parametrize("requests", [2, 14])
def test_teardown_undoes_an_abandoned_setup(account: NewAccount, requests: int) -> None:
    _detach_profile(account)
    before = snapshot(account)
    with pytest.MonkeyPatch.context() as patch:
        interrupt_after(patch, requests)
        assert account.set_up(*EVERYTHING, "--yes") == 130
    assert tear_down(account, "--delete-endpoint") == 0, account.err
    assert snapshot(account) == before


def test_teardown_needs_all_instances_terminated(account: NewAccount) -> None:
    instances = [launch(account, "10.0.1.8"), launch(account, "10.0.1.9")]
    assert account.set_up("--nodes", "10.0.1.8,10.0.1.9", *VIP, "--create-role", "--yes") == 0, account.err
    account.call("ec2", "terminate_instances", InstanceIds=instances[:1])
    account.call("ec2", "stop_instances", InstanceIds=instances[1:])
    before = snapshot(account)
    assert tear_down(account, confirmed=False) == 1
    assert f"may still run on {instances[1]} (10.0.1.9);" in account.err
    assert tear_down(account, "--assume-destroyed", confirmed=False) == 2
    assert tear_down(account, "--dry-run") == tear_down(account, "--print-commands") == 0
    assert snapshot(account) == before
    account.call("ec2", "terminate_instances", InstanceIds=instances[1:])
    replacement = launch(account, "10.0.1.9")
    assert tear_down(account, confirmed=False) == 1
    account.call("ec2", "terminate_instances", InstanceIds=[replacement])
    assert tear_down(account, confirmed=False) == 0, account.err
    after = snapshot(account)
    assert (after["tables"], after["record"], after["roles"], account.rules()) == ([], [], {ROLE: []}, set())


def test_retained_address_and_endpoint_stay_until_they_are_named(account: NewAccount) -> None:
    before, owner = snapshot(account), account.world.nodes[0].interfaces[0].id
    assert account.set_up(*NODES, *VIP, "--create-endpoint", "--yes") == 0, account.err
    account.route("10.1.0.10/32", owner)
    assert tear_down(account) == 0, account.err
    print(account.out)
    assert differences(account, before) == {"routes", "unchecked", "endpoints", "record"}
    assert snapshot(account)["unchecked"] == [owner]
    assert "may have kept the address" in account.out
    printed = account.out.partition("If it has not, add ")[2].partition(":")[0].split()
    assert tear_down(account, *printed, "--delete-endpoint", confirmed=False) == 0, account.err
    assert snapshot(account) == before


def test_what_others_use_or_had_before_is_kept(account: NewAccount) -> None:
    _detach_profile(account)
    unchecked, foreign = (interface.id for interface in account.world.nodes[0].interfaces)
    account.call(
        "ec2",
        "modify_network_interface_attribute",
        NetworkInterfaceId=unchecked,
        SourceDestCheck={"Value": False},
    )
    own = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}
    document = json.dumps({"Version": "2012-10-17", "Statement": [own]})
    account.call("iam", "put_role_policy", **POLICY, PolicyDocument=document)
    assert account.set_up(*NODES, "--create-role", "--yes") == account.set_up(*EVERYTHING, "--yes") == 0, (
        account.err
    )
    account.call(
        "iam", "put_role_policy", RoleName="kagemusha-shop", PolicyName="app", PolicyDocument=document
    )
    account.call("sns", "subscribe", TopicArn=TOPIC, Protocol="email", Endpoint="other@example.com")
    account.route("10.1.0.10/32", foreign)
    vote(account, "shop/app")
    vote(account, "shop2/app")
    assert tear_down(account, "--delete-routes", "--delete-endpoint", "--json") == 0, account.err
    kept = [item["summary"].split()[0] for item in json.loads(account.out.splitlines()[1])["kept"]]
    assert kept == ["SNS", "route", "instance", "IAM", "DynamoDB", "exemption"]
    assert "removal of only the recorded statements from the policy" in account.out
    after = snapshot(account)
    assert (account.statements(), votes(account), after["unchecked"]) == ([own], ["shop2/app"], [unchecked])
    assert (after["roles"]["kagemusha-shop"], len(after["associations"])) == (["app"], 2)
    assert [item["Endpoint"] for item in after["subscriptions"]] == ["other@example.com"]


@pytest.mark.parametrize("order", [("shop", "wiki"), ("wiki", "shop")])
def test_last_of_two_clusters_removes_what_they_share(account: NewAccount, order: tuple[str, str]) -> None:
    before = snapshot(account)
    assert account.set_up(*NODES, *VIP, "--create-endpoint", "--yes") == 0, account.err
    assert main(["aws", "setup", "wiki", *NODES, "--vip", "10.1.0.11", "--create-endpoint", "--yes"]) == 0
    assert tear_down(account, "--delete-endpoint", name=order[0]) == 0, account.err
    vip = "10.1.0.10" if order[1] == "shop" else "10.1.0.11"
    assert main(["aws", "setup", order[1], *NODES, "--vip", vip, "--create-endpoint", "--dry-run"]) == 0
    assert "Nothing needs to be changed" in account.capsys.readouterr().out
    assert tear_down(account, "--delete-endpoint", name=order[1]) == 0, account.err
    assert snapshot(account) == before


@pytest.mark.parametrize("operation", ["ssm:GetParametersByPath", "ssm:PutParameter"])
def test_unrecorded_setup_works_and_loses_only_its_votes(account: NewAccount, operation: str) -> None:
    account.server.control.set_faults(
        Rule(operation=operation, fault="error", status=400, code="AccessDeniedException")
    )
    assert account.set_up(*NODES, *VIP, "--yes") == 0, account.err
    assert account.err.count("is not recorded") == 1
    assert account.rules() == peer_rules("10.0.3.4", "10.0.6.4")
    account.server.clear_calls_and_faults()
    assert account.set_up(*NODES, *VIP) == 0, account.err
    vote(account, "shop/app")
    before = snapshot(account)
    assert tear_down(account, confirmed=False) == 1
    assert tear_down(account, "--vpc", "vpc-0123") == 0, account.err
    assert votes(account) == ["shop/app"]
    assert tear_down(account) == 0, account.err
    print(account.out)
    assert (snapshot(account), votes(account)) == (before, [])
    assert all(f"\n  {kind} " in account.out for kind in ("DynamoDB", "policy", "tag", "rule", "exemption"))


def test_third_node_gets_the_arbiter_and_stays_in_the_record(account: NewAccount) -> None:
    launch(account, "10.0.1.9")
    before, three = snapshot(account), (*NODES, *VIP, "--nodes", "10.0.1.9", "--create-role")
    assert account.set_up(*NODES, *VIP, "--yes") == 0, account.err
    early = Rule(
        operation="ec2:AssociateIamInstanceProfile",
        fault="error",
        status=400,
        code="InvalidParameterValue",
        left=1,
    )
    account.server.control.set_faults(early)
    assert account.set_up(*three, "--yes") == 0, account.err
    assert "dynamodb:PutItem" in str(
        account.call("iam", "get_role_policy", **{**POLICY, "RoleName": "kagemusha-shop"})
    )
    assert account.set_up(*three, "--format", "terraform") == 0
    assert 'resource "aws_dynamodb_table"' in account.out
    assert tear_down(account) == 0, account.err
    assert snapshot(account) == before


def test_damaged_record_is_explained(account: NewAccount) -> None:
    name = f"/kagemusha-setup/{account.world.vpc_id}/shop/1"
    account.call("ssm", "put_parameter", Name=name, Type="String", Value='[{"kind": "table"}]')
    assert tear_down(account) == 1
    assert f"{name} in Parameter Store is not a valid set-up record" in account.err
    assert account.set_up(*NODES, "--yes") == 0
    assert "is not recorded" in account.err


def test_mark_of_a_destroyed_cluster_counts_only_for_its_own_hosts(account: NewAccount) -> None:
    def mark(second: str, *, destroyed: bool) -> None:
        cluster = ClusterFingerprint(("key",), {"a": ("10.0.3.4",), "b": (second,)}, "1", destroyed)
        vote(account, "shop/.check", msgspec.json.encode(Fingerprints(newest=cluster)).decode())

    before = snapshot(account)
    assert account.set_up(*NODES, *VIP, "--yes") == 0, account.err
    mark("10.0.6.4", destroyed=False)
    assert tear_down(account, confirmed=False) == 1
    mark("10.0.6.5", destroyed=True)
    assert tear_down(account, confirmed=False) == 1
    mark("10.0.6.4", destroyed=True)
    assert tear_down(account, confirmed=False) == 0, account.err
    assert snapshot(account) == before


def test_unrecorded_host_that_serves_the_address_prevents_a_teardown(account: NewAccount) -> None:
    instances = [launch(account, "10.0.1.8"), launch(account, "10.0.1.9")]
    assert account.set_up("--nodes", "10.0.1.8,10.0.1.9", *VIP, "--create-role", "--yes") == 0, account.err
    account.call("ec2", "terminate_instances", InstanceIds=instances)
    account.route("10.1.0.10/32", account.world.nodes[0].interfaces[0].id)
    assert tear_down(account, confirmed=False) == 1
    assert "may still run on i-" in account.err


def test_full_parameter_store_does_not_stop_a_setup(account: NewAccount) -> None:
    account.server.control.set_faults(
        Rule(operation="ssm:PutParameter", fault="error", status=400, code="ParameterLimitExceeded")
    )
    assert account.set_up(*NODES, *VIP, "--yes") == 0, account.err
    assert "is not recorded" in account.err


def test_rules_that_a_mistyped_setup_has_restored_stay_for_the_real_cluster(account: NewAccount) -> None:
    before = snapshot(account)
    assert account.set_up(*NODES, "--yes") == 0, account.err
    (group,) = account.call("ec2", "describe_security_groups", GroupIds=[account.group])["SecurityGroups"]
    rules = {"GroupId": account.group, "IpPermissions": group["IpPermissions"]}
    account.call("ec2", "revoke_security_group_ingress", **rules)
    assert tear_down(account, name="shpo", confirmed=False) == 0
    assert "the recorded clusters are shop" in account.err
    assert main(["aws", "setup", "shpo", *NODES, "--yes"]) == 0
    assert "already set up for shop" in account.capsys.readouterr().err
    assert tear_down(account, name="shpo", confirmed=False) == 1
    assert "also set up for shop" in account.err
    assert tear_down(account, name="shpo") == 0, account.err
    assert account.rules() == peer_rules("10.0.3.4", "10.0.6.4")
    assert tear_down(account) == 0, account.err
    assert snapshot(account) == before


def test_repair_without_an_earlier_option_names_the_lost_permissions(account: NewAccount) -> None:
    assert account.set_up(*NODES, "--notify", "ops@example.com", "--yes") == 0, account.err
    assert account.set_up(*NODES, "--yes") == 0, account.err
    assert "has lost" not in account.err
    account.call("iam", "delete_role_policy", **POLICY)
    assert account.set_up(*NODES, "--yes") == 0, account.err
    assert "has lost cloudwatch:PutMetricData, sns:ListSubscriptionsByTopic, sns:Publish" in account.err


def test_rule_that_was_restored_by_hand_is_kept_and_listed(account: NewAccount) -> None:
    assert account.set_up(*NODES, "--yes") == 0, account.err
    rule = {"IpProtocol": "udp", "FromPort": 7400, "ToPort": 7400, "IpRanges": [{"CidrIp": "10.0.3.4/32"}]}
    for verb in ("revoke", "authorize"):
        account.call("ec2", f"{verb}_security_group_ingress", GroupId=account.group, IpPermissions=[rule])
    assert tear_down(account) == 0, account.err
    assert "after the set-up:\n  rule for UDP 7400 from 10.0.3.4/32" in account.out
    assert len(account.rules()) == 1
