"""Tests that the fake AWS server describes instances and their ENIs as AWS does, which Terraform plans depend
on.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING

import pytest

from tests.aws_server import REGION, AwsServer
from tests.aws_server.world import IMAGE

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from mypy_boto3_ec2 import EC2Client
    from mypy_boto3_ec2.type_defs import InstanceNetworkInterfaceSpecificationTypeDef


@pytest.fixture
def ec2(aws_server: AwsServer) -> Iterator[EC2Client]:
    with closing(aws_server.ec2()) as client:
        yield client


@pytest.fixture
def subnet(ec2: EC2Client) -> str:
    vpc = ec2.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
    made = ec2.create_subnet(VpcId=vpc, CidrBlock="10.0.1.0/24", AvailabilityZone=f"{REGION}a")
    return made["Subnet"]["SubnetId"]


def create_security_group(ec2: EC2Client, subnet: str, name: str) -> str:
    (found,) = ec2.describe_subnets(SubnetIds=[subnet])["Subnets"]
    return ec2.create_security_group(GroupName=name, Description=name, VpcId=found["VpcId"])["GroupId"]


def run_instance(ec2: EC2Client, *interfaces: InstanceNetworkInterfaceSpecificationTypeDef) -> str:
    made = ec2.run_instances(
        ImageId=IMAGE,
        InstanceType="t3.medium",
        MinCount=1,
        MaxCount=1,
        NetworkInterfaces=[{"DeviceIndex": index, **each} for index, each in enumerate(interfaces)],
    )
    return made["Instances"][0]["InstanceId"]


def test_instance_shares_security_groups_and_source_dest_check_with_primary_eni(
    ec2: EC2Client, subnet: str
) -> None:
    one, two, three = (create_security_group(ec2, subnet, name) for name in ("one", "two", "three"))
    instance = run_instance(ec2, {"SubnetId": subnet, "Groups": [one]})
    second = ec2.create_network_interface(SubnetId=subnet, Groups=[two])["NetworkInterface"]
    ec2.attach_network_interface(
        NetworkInterfaceId=second["NetworkInterfaceId"], InstanceId=instance, DeviceIndex=1
    )

    def describe() -> tuple[object, ...]:
        (found,) = ec2.describe_instances(InstanceIds=[instance])["Reservations"][0]["Instances"]
        told = [found["SecurityGroups"], *(each["Groups"] for each in found["NetworkInterfaces"])]
        return *([each["GroupId"] for each in groups] for groups in told), found["SourceDestCheck"]

    assert describe() == ([one], [one], [two], True)
    ec2.modify_instance_attribute(InstanceId=instance, Groups=[three])
    ec2.modify_instance_attribute(InstanceId=instance, SourceDestCheck={"Value": False})
    assert describe() == ([three], [three], [two], False)


def test_new_enis_get_unique_unreserved_addresses(ec2: EC2Client, subnet: str) -> None:
    (found,) = ec2.describe_subnets(SubnetIds=[subnet])["Subnets"]
    small = ec2.create_subnet(VpcId=found["VpcId"], CidrBlock="10.0.2.0/28")["Subnet"]["SubnetId"]
    made = [ec2.create_network_interface(SubnetId=small)["NetworkInterface"] for _ in range(11)]
    assert {each["PrivateIpAddress"] for each in made} == {f"10.0.2.{last}" for last in range(4, 15)}


def test_only_implicitly_created_enis_are_deleted_with_their_owner(ec2: EC2Client, subnet: str) -> None:
    instance = run_instance(ec2, {"SubnetId": subnet, "Groups": [create_security_group(ec2, subnet, "one")]})
    second = ec2.create_network_interface(SubnetId=subnet)["NetworkInterface"]["NetworkInterfaceId"]
    ec2.attach_network_interface(NetworkInterfaceId=second, InstanceId=instance, DeviceIndex=1)
    address = ec2.allocate_address(Domain="vpc")["AllocationId"]
    gateway = ec2.create_nat_gateway(SubnetId=subnet, AllocationId=address)["NatGateway"]["NatGatewayId"]
    assert len(ec2.describe_network_interfaces()["NetworkInterfaces"]) == 3
    ec2.terminate_instances(InstanceIds=[instance])
    ec2.delete_nat_gateway(NatGatewayId=gateway)
    (left,) = ec2.describe_network_interfaces()["NetworkInterfaces"]
    assert left["NetworkInterfaceId"] == second


def test_preexisting_enis_become_available_after_instance_terminates(ec2: EC2Client, subnet: str) -> None:
    given = [ec2.create_network_interface(SubnetId=subnet)["NetworkInterface"] for _ in range(2)]
    one, two = (each["NetworkInterfaceId"] for each in given)
    instance = run_instance(ec2, {"NetworkInterfaceId": one}, {"NetworkInterfaceId": two})
    ec2.terminate_instances(InstanceIds=[instance])
    left = ec2.describe_network_interfaces()["NetworkInterfaces"]
    assert len(left) == len(given)
    for each in left:
        assert each["Status"] == "available"
        assert "Attachment" not in each
    (told,) = ec2.describe_instances(InstanceIds=[instance])["Reservations"][0]["Instances"]
    assert told["State"]["Name"] == "terminated"


def test_instance_gets_enis_specified_by_launch_template(ec2: EC2Client, subnet: str) -> None:
    made = [ec2.create_network_interface(SubnetId=subnet)["NetworkInterface"] for _ in range(2)]
    wanted = [each["NetworkInterfaceId"] for each in made]
    template = ec2.create_launch_template(
        LaunchTemplateName="interfaces",
        LaunchTemplateData={
            "NetworkInterfaces": [
                {"DeviceIndex": index, "NetworkInterfaceId": each} for index, each in enumerate(wanted)
            ]
        },
        TagSpecifications=[{"ResourceType": "launch-template", "Tags": [{"Key": "of", "Value": "it"}]}],
    )["LaunchTemplate"]
    (instance,) = ec2.run_instances(
        ImageId=IMAGE,
        MinCount=1,
        MaxCount=1,
        LaunchTemplate={"LaunchTemplateId": template["LaunchTemplateId"], "Version": "$Latest"},
    )["Instances"]
    assert [each["NetworkInterfaceId"] for each in instance["NetworkInterfaces"]] == wanted
    (version,) = ec2.describe_launch_template_versions(LaunchTemplateId=template["LaunchTemplateId"])[
        "LaunchTemplateVersions"
    ]
    assert "TagSpecifications" not in version["LaunchTemplateData"]  # The tags belong to the template itself.
