"""The mock account as the nodes see it, served on the loopback interface."""

import json
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError
from werkzeug.test import Client

from agent.config.load import load
from agent.mock.aws.account import ROLE, Account
from agent.mock.aws.cloud import SOCKET_FILE, Cloud, Denial, Route
from agent.mock.aws.planning import plan_account
from agent.mock.aws.server.http import Listener, control_app
from agent.mock.aws.server.served_account import ServedAccount
from recovery_kits.registry import kits
from tests.mock.files import EXAMPLES, FENCING, INSTANCES, ROUTE, TABLES, allow, plan

VIP = "10.1.0.10/32"
SESSION = boto3.Session()


@dataclass
class Served:
    account: Account
    server: ServedAccount
    cloud: Cloud
    stack: ExitStack

    def metadata(self, source: str, page: str) -> Any:
        client, caller = Client(self.server.serve_metadata), {"REMOTE_ADDR": source}
        ttl = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
        token = {
            "X-aws-ec2-metadata-token": client.put("/latest/api/token", headers=ttl, environ_base=caller).text
        }
        return client.get(f"/latest/meta-data/{page}", headers=token, environ_base=caller)

    def client(self, service: str, region: str = "", credentials: Any = None) -> Any:
        """Return a client with the given credentials, or those that the first node gets from IMDS."""
        source = str(self.account.instances[0].interfaces[0].address.ip)
        found = credentials or json.loads(self.metadata(source, f"iam/security-credentials/{ROLE}").text)
        client = SESSION.client(
            service,
            region or self.account.region,
            endpoint_url=self.server.url,
            aws_access_key_id=found["AccessKeyId"],
            aws_secret_access_key=found["SecretAccessKey"],
            aws_session_token=found.get("Token") or found["SessionToken"],
        )
        return self.stack.enter_context(closing(client))

    def move(self, table: str, ec2: Any = None, **destination: str) -> None:
        """Point a route at the second node."""
        (ec2 or self.client("ec2")).replace_route(
            RouteTableId=table,
            NetworkInterfaceId=self.account.instances[1].interfaces[0].id,
            **(destination or {"DestinationCidrBlock": VIP}),
        )


Serve = Callable[[Account], Served]


@pytest.fixture
def serve(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Serve]:
    def start(account: Account) -> Served:
        unique = f"{secrets.randbelow(10**12):012}"  # moto's state outlasts the test.
        account = replace(account, id=unique, policy=account.policy.replace(account.id, unique))
        directory = tmp_path_factory.mktemp("cloud")
        assert not Cloud(directory).is_ready()
        server = stack.enter_context(closing(ServedAccount(account, "127.0.0.1", 0)))
        stack.enter_context(Listener(f"unix://{directory / SOCKET_FILE}", 0, control_app(server.controls())))
        return Served(account, server, Cloud(directory), stack)

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize("file", EXAMPLES, ids=lambda file: file.parent.name)
def test_role_of_an_example_can_move_its_routes(serve: Serve, file: Path) -> None:
    served = serve(plan_account(load(file, kits())))
    first, second = (instance.name for instance in served.account.instances)
    (destination,) = served.account.route_tables[0].routes
    served.move(TABLES[1], DestinationCidrBlock=destination)
    expected = [Route(TABLES[0], destination, first, True), Route(TABLES[1], destination, second, True)]
    assert served.cloud.routes() == expected
    assert served.cloud.denied_calls() == []


def test_metadata_is_that_of_the_calling_instance(serve: Serve, tmp_path: Path) -> None:
    served = serve(plan(tmp_path, FENCING))
    assert served.metadata("10.0.3.4", "instance-id").text == INSTANCES["a"]
    assert served.metadata("10.0.6.4", "instance-id").text == INSTANCES["b"]
    assert served.metadata("10.0.6.4", "local-ipv4").text == "10.0.6.4"
    assert served.metadata(str(served.account.client.address.ip), "instance-id").status_code == 403


def test_generated_policy_allows_only_the_records_of_this_cluster(serve: Serve, tmp_path: Path) -> None:
    served = serve(plan(tmp_path, {"arbiter.region": "us-east-2"}))
    dynamodb = served.client("dynamodb", "us-east-2")
    dynamodb.put_item(TableName="votes", Item={"id": {"S": "shop/app"}})
    with pytest.raises(ClientError):
        dynamodb.put_item(TableName="votes", Item={"id": {"S": "other/app"}})
    assert [denial.action for denial in served.cloud.denied_calls()] == ["dynamodb:PutItem"]


@pytest.mark.parametrize("region", ["us-east-1", "cn-north-1"])
def test_s3_arbiter_has_its_bucket(serve: Serve, tmp_path: Path, region: str) -> None:
    bucket = f"votes-{secrets.token_hex(4)}"
    served = serve(plan(tmp_path, {"arbiter": {"kind": "s3", "bucket": bucket}, "aws.region": region}))
    served.client("s3").put_object(Bucket=bucket, Key="kagemusha/shop/app.json", IfNoneMatch="*")
    served.move(TABLES[0])
    assert served.cloud.denied_calls() == []


def test_call_that_the_users_policy_omits_is_denied_and_recorded_once(serve: Serve, tmp_path: Path) -> None:
    served = serve(plan(tmp_path, policy={"Statement": [allow(["ec2:Describe*", "ec2:CreateRoute"])]}))
    for _ in range(2):
        with pytest.raises(ClientError, match="ReplaceRoute"):
            served.move(TABLES[0])
    arn = f"arn:aws:ec2:ap-northeast-1:{served.account.id}:route-table/{TABLES[0]}"
    assert served.cloud.denied_calls() == [Denial("ec2:ReplaceRoute", arn)]
    assert {route.node for route in served.cloud.routes()} == {"a"}


def test_table_that_is_searched_by_tag_has_the_tag_and_the_vpc(serve: Serve, tmp_path: Path) -> None:
    search = {"route_tables": None, "route_tables_by": "tag:cluster=shop", "vpc": "vpc-0123456789abcdef0"}
    served = serve(plan(tmp_path, {f"{ROUTE}.{key}": value for key, value in search.items()}))
    filters = [{"Name": "tag:cluster", "Values": ["shop"]}, {"Name": "vpc-id", "Values": [search["vpc"]]}]
    (table,) = served.client("ec2").describe_route_tables(Filters=filters)["RouteTables"]
    served.move(table["RouteTableId"])
    assert [route.node for route in served.cloud.routes()] == ["b"]


@pytest.mark.parametrize(
    ("key", "destination"),
    [("DestinationPrefixListId", "pl-0123456789abcdef0"), ("DestinationIpv6CidrBlock", "fd00::10/128")],
)
def test_other_kinds_of_destination_move(serve: Serve, tmp_path: Path, key: str, destination: str) -> None:
    served = serve(plan(tmp_path, {f"{ROUTE}.destination": destination}))
    served.move(TABLES[0], **{key: destination})
    assert [route.node for route in served.cloud.routes()] == ["b", "a"]


def test_role_of_another_account_can_be_assumed(serve: Serve, tmp_path: Path) -> None:
    arn = "arn:aws:iam::999988887777:role/network/routes"
    served = serve(plan(tmp_path, {f"{ROUTE}.role_arn": arn}))
    with pytest.raises(ClientError):
        served.move(TABLES[0])
    credentials = served.client("sts").assume_role(RoleArn=arn, RoleSessionName="node")["Credentials"]
    served.move(TABLES[0], served.client("ec2", credentials=credentials))
    assert served.cloud.routes()[0].node == "b"


def test_fenced_instance_is_stopped_only_when_its_power_is_off(serve: Serve, tmp_path: Path) -> None:
    served = serve(plan(tmp_path, FENCING))
    ec2 = served.client("ec2")

    def stop() -> str:
        (change,) = ec2.stop_instances(InstanceIds=[INSTANCES["a"]], Force=True)["StoppingInstances"]
        return str(change["PreviousState"]["Name"])

    assert [stop(), stop()] == ["running", "stopping"]
    assert served.cloud.states() == {"a": "stopping", "b": "running"}
    served.cloud.set_power("a", is_on=False)
    assert stop() == "stopped"
    assert served.cloud.routes()[0] == Route(TABLES[0], VIP, "a", False)
    ec2.start_instances(InstanceIds=[INSTANCES["a"]])
    assert served.cloud.states()["a"] == "pending"
    served.cloud.set_power("a", is_on=True)
    assert served.cloud.routes()[0].is_active


def test_cluster_that_does_not_use_aws_gets_an_account(serve: Serve, tmp_path: Path) -> None:
    address = {"kit": "ip", "address": "10.0.3.50/24", "device": "eth0"}
    settings = {"arbiter": None, "cluster.quorum": "none", ROUTE: address, "comm_path.first.b": "10.0.3.1"}
    served = serve(plan(tmp_path, settings))
    assert {str(node.interfaces[0].gateway) for node in served.account.instances} == {"10.0.3.2/24"}
    assert served.cloud.routes() == []


def test_nodes_may_be_in_the_range_of_the_default_vpc(serve: Serve, tmp_path: Path) -> None:
    served = serve(plan(tmp_path, {"comm_path.first.a": "172.31.1.4", "comm_path.first.b": "172.31.17.4"}))
    assert served.cloud.routes()[0] == Route(TABLES[0], VIP, "a", True)
