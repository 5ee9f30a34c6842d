"""Tests that the policy from `kage iam-policy` permits every AWS call that a node needs, and denies access to
other objects.

The fake AWS server enforces the policy's actions, resource ARNs and conditions.
"""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError

from agent.arbiters.factory import open_arbiter
from agent.aws.metadata import ENDPOINT_VARIABLE
from agent.cli.main import main
from agent.config.load import load
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.executor.factory import KitFactory
from agent.fencing.factory import open_levels
from agent.fencing.levels import NotFencedError
from recovery_kits.attachment import move
from recovery_kits.contract import Kit, KitError
from recovery_kits.eni import EniKit
from recovery_kits.registry import kits
from tests.aws_server import REGION, AwsServer, World, iam, reference_world
from tests.doctor.iam_scenarios import SCENARIOS, FakeHost, cluster, resource

ACCOUNT = "123456789012"
DB_01, DB_02 = NodeId("db-01"), NodeId("db-02")
DENIED = "AccessDenied"


@dataclass
class IamEnvironment:
    """A fake AWS account that can restrict this process to the IAM policy generated for a configuration."""

    server: AwsServer
    folder: Path
    monkeypatch: pytest.MonkeyPatch
    capsys: pytest.CaptureFixture[str]

    def config(self, text: str, name: str = "own") -> Config:
        """Write `text` to the file `name`.toml and return the loaded configuration."""
        file = self.folder / f"{name}.toml"
        file.write_text(text)
        return load(file, kits())

    def policy(self, text: str, *options: str) -> str:
        """Return the output of `kage iam-policy` for the configuration `text`."""
        self.config(text)
        where = ("--config", str(self.folder / "own.toml"), "--account", ACCOUNT, "--region", REGION)
        assert main(["iam-policy", *where, *options]) == 0
        return self.capsys.readouterr().out

    def enforce(self, policy: str) -> None:
        """Switch this process to an IAM user that has only `policy`, and turn on IAM enforcement."""
        with closing(self.server._client("iam")) as users:
            users.create_user(UserName="node")
            users.put_user_policy(UserName="node", PolicyName="kagemusha", PolicyDocument=policy)
            key = users.create_access_key(UserName="node")["AccessKey"]
        self.monkeypatch.setenv("AWS_ACCESS_KEY_ID", key["AccessKeyId"])
        self.monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key["SecretAccessKey"])
        self.server.control.enforce_iam(enforced=True)


@pytest.fixture
def enforced(
    aws_server: AwsServer,
    world: World,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Iterator[IamEnvironment]:
    """Yield the account of the reference cluster as seen from db-01. IAM is enforced from `enforce` until the
    test ends.
    """
    monkeypatch.setattr(move, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setenv(ENDPOINT_VARIABLE, aws_server.add_metadata(world.profile("db-01")).url)
    yield IamEnvironment(aws_server, tmp_path, monkeypatch, capsys)
    aws_server.control.enforce_iam(enforced=False)


def make_kit(factory: KitFactory, config: Config, machine: FakeHost) -> Kit[Any]:
    (kit,) = factory.make(config).values()
    kit.tools = replace(kit.tools, run=machine)
    if isinstance(kit, EniKit):
        kit._root = machine.root
    return kit


async def exercise_kit(kit: Kit[Any]) -> None:
    """Call each kit operation that the agent uses, and assert that none reports denied access."""
    found = await kit.validate()
    assert not [each for each in found if DENIED in each.problem], found
    await kit.restore()
    checked = await kit.quick_check()
    assert DENIED not in checked.why, checked
    if kit.reasserts:
        await kit.reassert()
    await kit.remove()


def test_every_kit_that_calls_aws_has_scenario() -> None:
    assert sorted(SCENARIOS) == [kind for kind in kits() if kits()[kind].aws_services]


@pytest.mark.parametrize("kind", SCENARIOS)
def test_policy_permits_kit_actions_only_on_configured_objects(
    enforced: IamEnvironment, world: World, kind: str, tmp_path: Path
) -> None:
    scene = SCENARIOS[kind](enforced.server, world)
    text = cluster(resource(kind, scene.own))
    own = enforced.config(text)
    other = enforced.config(cluster(resource(kind, scene.other)), "other")
    enforced.enforce(enforced.policy(text, "--vpc", world.vpc_id))
    machine = FakeHost(tmp_path / "machine", scene.mac)

    async def act() -> None:
        with closing(KitFactory(DB_01, own, tmp_path)) as box:
            await exercise_kit(make_kit(box, own, machine))
            assert iam.denied == []  # This includes denials that the kit tolerates.
            with pytest.raises(KitError, match=DENIED):
                await make_kit(box, other, machine).restore()

    asyncio.run(act())


ARBITER = 'quorum = "majority"'
TABLE = '[arbiter]\nkind = "dynamodb"\ntable = "{}"\n'.format
BUCKET = '[arbiter]\nkind = "s3"\nbucket = "votes"\nprefix = "{}"\n'.format
SCRIPT = resource("generic", 'id = "app"\nrestore = "/bin/true"\nremove = "/bin/true"\n')


def make_table(server: AwsServer, name: str) -> None:
    with closing(server.dynamodb()) as client:
        client.create_table(
            TableName=name,
            BillingMode="PAY_PER_REQUEST",
            AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
            KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        )


def make_bucket(server: AwsServer) -> None:
    with closing(server.s3()) as client:
        where: Any = {"LocationConstraint": REGION}
        client.create_bucket(Bucket="votes", CreateBucketConfiguration=where)


async def validate_arbiter(config: Config) -> list[str]:
    """Return the problems that the arbiter's validation finds. The validation reads and writes in the same
    way as a vote.
    """
    assert config.arbiter is not None
    with closing(
        open_arbiter(config.arbiter, config.cluster.name, region=REGION, dead_after_ms=30_000)
    ) as arbiter:
        return [each.problem for each in await arbiter.validate()]


@pytest.mark.parametrize(
    ("table", "own", "other"), [(TABLE, "kagemusha", "elsewhere"), (BUCKET, "own/", "other/")]
)
def test_policy_permits_only_configured_arbiter_location(
    enforced: IamEnvironment, table: Callable[[str], str], own: str, other: str
) -> None:
    if table is TABLE:
        make_table(enforced.server, own)
        make_table(enforced.server, other)
    else:
        make_bucket(enforced.server)
    text = cluster(table(own) + SCRIPT, ARBITER)
    config = enforced.config(text)
    elsewhere = enforced.config(cluster(table(other) + SCRIPT, ARBITER), "other")
    enforced.enforce(enforced.policy(text))
    assert asyncio.run(validate_arbiter(config)) == []
    assert iam.denied == []
    (problem,) = asyncio.run(validate_arbiter(elsewhere))
    assert DENIED in problem


def test_policy_denies_records_of_another_name_in_the_same_table(enforced: IamEnvironment) -> None:
    make_table(enforced.server, "kagemusha")
    text = cluster(TABLE("kagemusha") + SCRIPT, ARBITER)
    config = enforced.config(text)
    enforced.enforce(enforced.policy(text))
    (problem,) = asyncio.run(validate_arbiter(replace(config, cluster=replace(config.cluster, name="other"))))
    assert DENIED in problem


def test_policy_with_vpc_permits_only_its_tagged_tables_and_its_interfaces(
    enforced: IamEnvironment, world: World
) -> None:
    with closing(enforced.server.ec2()) as ec2:
        twin = reference_world(ec2)
        tagged = [world.route_tables[0], twin.route_tables[0]]
        ec2.create_tags(Resources=tagged, Tags=[{"Key": "shop", "Value": "vip"}])
    keys = 'destination = "10.9.0.1/32"\nroute_tables_by = "tag:shop=vip"\nrepair_source_dest_check = true\n'
    enforced.enforce(enforced.policy(cluster(resource("route", keys)), "--vpc", world.vpc_id))
    own, other = (place.nodes[0].interfaces[0].id for place in (world, twin))
    with closing(boto3.Session(region_name=REGION).client("ec2", endpoint_url=enforced.server.url)) as ec2:
        route = partial(ec2.create_route, DestinationCidrBlock="10.9.0.1/32", NetworkInterfaceId=own)
        modify = partial(ec2.modify_network_interface_attribute, SourceDestCheck={"Value": False})
        route(RouteTableId=tagged[0])
        modify(NetworkInterfaceId=own)
        for table in (tagged[1], world.route_tables[1]):
            with pytest.raises(ClientError, match=DENIED):
                route(RouteTableId=table)
        with pytest.raises(ClientError, match=DENIED):
            modify(NetworkInterfaceId=other)


FENCING = '[fencing.level.stop]\npriority = 1\nkind = "ec2"\naction = "{}"\n'.format


@pytest.mark.parametrize("action", ["stop", "reboot"])
def test_policy_permits_fencing_only_of_configured_instances(
    enforced: IamEnvironment, world: World, action: str
) -> None:
    mine, peer = (world.node(name).instance_id for name in ("db-01", "db-02"))
    with closing(enforced.server.ec2()) as client:
        stranger = client.run_instances(ImageId="ami-03cf127a", MinCount=1, MaxCount=1)["Instances"][0]
    targets = 'node.db-01.instance = "{}"\nnode.db-02.instance = "{}"\n'.format
    text = cluster(FENCING(action) + targets(mine, peer) + SCRIPT)
    config = enforced.config(text)
    wrong = cluster(FENCING(action) + targets(mine, stranger["InstanceId"]) + SCRIPT)
    elsewhere = enforced.config(wrong, "other")
    enforced.enforce(enforced.policy(text, "--node", "db-01"))

    async def act() -> None:
        with closing(KitFactory(DB_01, config, enforced.folder)) as box:
            ec2 = box._aws.ec2
            fenced = await open_levels(config.fencing_levels, DB_01, ec2).fence(DB_02)
            assert fenced.evidence.endswith("and is starting again" if action == "reboot" else "is stopped")
            assert iam.denied == []
            with pytest.raises(NotFencedError, match=DENIED):
                await open_levels(elsewhere.fencing_levels, DB_01, ec2).fence(DB_02)

    asyncio.run(act())


NOTIFY = """
[notify.topic]
kind = "sns"
topic = "arn:aws:sns:{region}:{account}:{topic}"
[notify.mail]
kind = "ses"
sender = "{sender}@example.com"
to = ["ops@example.com"]
[notify.figures]
kind = "cloudwatch"
"""


def notify_config(topic: str, sender: str) -> str:
    return cluster(NOTIFY.format(region=REGION, account=ACCOUNT, topic=topic, sender=sender) + SCRIPT)


def test_policy_permits_notifications_only_to_configured_destinations(enforced: IamEnvironment) -> None:
    with closing(enforced.server._client("sns")) as sns, closing(enforced.server._client("ses")) as ses:
        for name in ("own", "other"):
            sns.create_topic(Name=name)
            ses.verify_email_identity(EmailAddress=f"{name}@example.com")
    enforced.config(notify_config("other", "other"), "other")
    enforced.enforce(enforced.policy(notify_config("own", "own")))
    for name in ("own", "other"):
        main(["notify", "test", "--json", "--config", str(enforced.folder / f"{name}.toml")])
        sent = {each["name"]: each for each in json.loads(enforced.capsys.readouterr().out)}
        assert sent["figures"]["sent"], sent
        for each in ("topic", "mail"):
            assert sent[each]["sent"] is (name == "own"), sent
            assert name == "own" or DENIED in sent[each]["why"]


def test_with_doctor_option_adds_describe_permissions(enforced: IamEnvironment) -> None:
    text = cluster(SCRIPT)
    assert json.loads(enforced.policy(text))["Statement"] == []
    (statement,) = json.loads(enforced.policy(text, "--with-doctor"))["Statement"]
    assert "ec2:DescribeSecurityGroups" in statement["Action"]
    assert statement["Resource"] == ["*"]
