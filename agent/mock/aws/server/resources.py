"""Creation of an account's resources through the API, with the IDs that the account prescribes."""

import json
from collections.abc import Callable
from contextlib import AbstractContextManager
from ipaddress import IPv4Network
from typing import Any
from unittest.mock import patch

from moto.ec2.models.instance_types import INSTANCE_TYPE_OFFERINGS
from moto.iam.models import iam_backends
from moto.sts.models import sts_backends

from agent.aws.partitions import partition_of
from agent.config.schema.arbiter import ArbiterParameters, DynamoDbParameters
from agent.mock.aws.account import ROLE, Account, Instance, RouteTable

Clients = Callable[[str, str], Any]  # Returns the boto3 client for a service and a region.
IMAGE = "ami-03cf127a"  # An image that moto knows. Listing all images would take seconds.
INSTANCE_TYPE = "t3.medium"
CREDENTIALS_LIFETIME_S = 43_200  # The maximum of STS. moto accepts the credentials even afterwards.
_ALLOW_ALL = {"Effect": "Allow", "Action": "*", "Resource": "*"}


def create_network(ec2: Any, account: Account) -> None:
    """Create the VPC with its subnets, instances and route tables."""
    # The first call makes moto create its default VPC, which must not get the ID that is set below.
    zones = [zone["ZoneName"] for zone in ec2.describe_availability_zones()["AvailabilityZones"]]
    first, *others = account.ranges
    with _next_id("vpcs.random_vpc_id", account.vpc):
        ec2.create_vpc(CidrBlock=str(first))
    for block in others:
        ec2.associate_vpc_cidr_block(VpcId=account.vpc, CidrBlock=str(block))
    admit_members(ec2, account.vpc, *map(str, account.ranges))
    # moto knows no instance types for some regions, such as those of China and GovCloud.
    offerings = [{"InstanceType": INSTANCE_TYPE, "Location": zone} for zone in zones]
    INSTANCE_TYPE_OFFERINGS["availability-zone"].setdefault(account.region, offerings)
    subnets: dict[IPv4Network, str] = {}

    def find_or_create_subnet(network: IPv4Network, index: int) -> str:
        if network not in subnets:
            zone = zones[index % len(zones)]
            created = ec2.create_subnet(VpcId=account.vpc, CidrBlock=str(network), AvailabilityZone=zone)
            subnets[network] = created["Subnet"]["SubnetId"]
        return subnets[network]

    for index, instance in enumerate(account.instances):
        networks = [interface.address.network for interface in instance.interfaces]
        _launch(ec2, instance, [find_or_create_subnet(network, index) for network in networks])
    of_nodes = list(subnets.values())
    for index, table in enumerate(account.route_tables):
        # The nodes are clients too, as when a standby probes the service.
        users = [find_or_create_subnet(table.subnet, index), *(of_nodes if index == 0 else ())]
        _create_route_table(ec2, account.vpc, table, users)


def admit_members(ec2: Any, vpc: str, *ranges: str) -> None:
    """Make the VPC's default security group admit its own members, as that of AWS does, and `ranges`."""
    groups = ec2.describe_security_groups(Filters=[{"Name": "vpc-id", "Values": [vpc]}])["SecurityGroups"]
    group = groups[0]["GroupId"]
    sources = {"UserIdGroupPairs": [{"GroupId": group}], "IpRanges": [{"CidrIp": cidr} for cidr in ranges]}
    ec2.authorize_security_group_ingress(GroupId=group, IpPermissions=[{"IpProtocol": "-1", **sources}])


def _launch(ec2: Any, instance: Instance, subnets: list[str]) -> None:
    for interface, subnet in zip(instance.interfaces, subnets, strict=True):
        with (
            _next_id("elastic_network_interfaces.random_eni_id", interface.id),
            _next_id("elastic_network_interfaces.random_mac_address", interface.mac),
        ):
            ec2.create_network_interface(SubnetId=subnet, PrivateIpAddress=str(interface.address.ip))
    with _next_id("instances.random_instance_id", instance.id):
        launch_instance(ec2, instance.name, [interface.id for interface in instance.interfaces])


def launch_instance(ec2: Any, name: str, interfaces: list[str]) -> Any:
    """Launch an instance with these ENIs, disable their source/dest checks, and return its description."""
    first = ec2.describe_network_interfaces(NetworkInterfaceIds=interfaces[:1])["NetworkInterfaces"][0]
    instance = ec2.run_instances(
        ImageId=IMAGE,
        InstanceType=INSTANCE_TYPE,
        MinCount=1,
        MaxCount=1,
        Placement={"AvailabilityZone": first["AvailabilityZone"]},
        NetworkInterfaces=[
            {"DeviceIndex": index, "NetworkInterfaceId": eni} for index, eni in enumerate(interfaces)
        ],
        TagSpecifications=[{"ResourceType": "instance", "Tags": [{"Key": "Name", "Value": name}]}],
    )["Instances"][0]
    for eni in interfaces:
        ec2.modify_network_interface_attribute(NetworkInterfaceId=eni, SourceDestCheck={"Value": False})
    return instance


def _create_route_table(ec2: Any, vpc: str, table: RouteTable, subnets: list[str]) -> None:
    with _next_id("route_tables.random_route_table_id", table.id):
        ec2.create_route_table(VpcId=vpc)
    for key, value in table.tags.items():
        ec2.create_tags(Resources=[table.id], Tags=[{"Key": key, "Value": value}])
    for subnet in subnets:
        ec2.associate_route_table(RouteTableId=table.id, SubnetId=subnet)
    for destination, interface in table.routes.items():
        key = "DestinationIpv6CidrBlock" if ":" in destination else "DestinationCidrBlock"
        if destination.startswith("pl-"):
            key = "DestinationPrefixListId"
            with _next_id("managed_prefixes.random_managed_prefix_list_id", destination):
                ec2.create_managed_prefix_list(PrefixListName=destination, MaxEntries=1, AddressFamily="IPv4")
        ec2.create_route(RouteTableId=table.id, NetworkInterfaceId=interface, **{key: destination})


def _next_id(generator: str, value: str) -> AbstractContextManager[object]:
    """Make one of moto's generators of random IDs return `value` for the duration of a `with` block."""
    return patch(f"moto.ec2.models.{generator}", return_value=value)


def create_arbiter(clients: Clients, arbiter: ArbiterParameters, default_region: str) -> None:
    """Create the arbiter's DynamoDB table or S3 bucket."""
    region = arbiter.region or default_region
    if isinstance(arbiter, DynamoDbParameters):
        create_arbiter_table(clients("dynamodb", region), arbiter.table)
        return
    s3 = clients("s3", region)
    # The former arbiter may use another prefix in the same bucket.
    if arbiter.bucket not in [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]:
        location = (
            {} if region == "us-east-1" else {"CreateBucketConfiguration": {"LocationConstraint": region}}
        )
        s3.create_bucket(Bucket=arbiter.bucket, **location)


def create_arbiter_table(dynamodb: Any, name: str) -> None:
    """Create a DynamoDB table with the key that an arbiter needs."""
    dynamodb.create_table(
        TableName=name,
        AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
        KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        BillingMode="PAY_PER_REQUEST",
    )


def create_roles(clients: Clients, account: Account) -> dict[str, str]:
    """Create the nodes' role and the roles that they assume, and return the credentials of the former.

    The mock has one account, so a role of another account is treated as a role of this one.
    """
    partition = partition_of(account.region)
    policies = {}
    for arn in account.assumed_roles:
        policies[arn.rpartition("/")[2]] = json.dumps({"Statement": [_ALLOW_ALL]})
        sts_backends[arn.split(":")[4]] = sts_backends[account.id]
    policies[ROLE] = account.policy
    trust = json.dumps({"Statement": [{"Effect": "Allow", "Principal": {"AWS": "*"}, "Action": "sts:*"}]})
    for name, policy in policies.items():
        clients("iam", account.region).create_role(RoleName=name, AssumeRolePolicyDocument=trust)
        # The API would reject the policy without statements of a cluster that does not use AWS.
        iam_backends[account.id][partition].get_role(name).put_policy("kagemusha", policy)
    return role_credentials(clients("sts", account.region), f"arn:{partition}:iam::{account.id}:role/{ROLE}")


def role_credentials(sts: Any, arn: str, session: str = "node") -> dict[str, str]:
    """Return temporary credentials of a role in the format of the instance metadata service."""
    assumed = sts.assume_role(RoleArn=arn, RoleSessionName=session, DurationSeconds=CREDENTIALS_LIFETIME_S)
    found = assumed["Credentials"]
    return {
        "Code": "Success",
        "AccessKeyId": found["AccessKeyId"],
        "SecretAccessKey": found["SecretAccessKey"],
        "Token": found["SessionToken"],
        "Expiration": found["Expiration"].strftime("%Y-%m-%dT%H:%M:%SZ"),
    }
