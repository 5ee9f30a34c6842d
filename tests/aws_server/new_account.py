"""The reference cluster's account as a new user has it: two instances, and nothing prepared for Kagemusha."""

import json
import re
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from agent.mock.aws.server import resources
from tests.aws_server.server import AwsServer
from tests.aws_server.world import World, WorldNode

if TYPE_CHECKING:
    from mypy_boto3_ec2 import EC2Client

ROLE = "app-server"
_TRUST = {"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"}
_PAGE = Path(__file__).parents[2] / "docs/tutorials/aws.md"


def unprepare(server: AwsServer, world: World) -> str:
    """Undo the preparation of the reference cluster, and return the ID of the nodes' security group.

    The virtual IP has no route, the source/dest checks are on, the group admits nothing, and the instances
    have the role `ROLE`, which has no permissions.
    """
    with closing(server.ec2()) as ec2:
        for table in world.route_tables:
            ec2.delete_route(RouteTableId=table, DestinationCidrBlock=world.destination)
        group = ec2.create_security_group(GroupName="app", Description="app", VpcId=world.vpc_id)["GroupId"]
        create_profile(server, ROLE)
        for node in world.nodes:
            configure_instance(ec2, node)
    return group


def configure_instance(ec2: EC2Client, node: WorldNode) -> None:
    """Give an instance the role and the security group of `unprepare`, and enable its source/dest checks."""
    (group,) = ec2.describe_security_groups(Filters=[{"Name": "group-name", "Values": ["app"]}])[
        "SecurityGroups"
    ]
    profile = f"arn:aws:iam::123456789012:instance-profile/{ROLE}-profile"
    ec2.associate_iam_instance_profile(InstanceId=node.instance_id, IamInstanceProfile={"Arn": profile})
    for interface in node.interfaces:
        ec2.modify_network_interface_attribute(NetworkInterfaceId=interface.id, Groups=[group["GroupId"]])
        ec2.modify_network_interface_attribute(
            NetworkInterfaceId=interface.id, SourceDestCheck={"Value": True}
        )


def create_profile(server: AwsServer, role: str) -> str:
    """Create a role without permissions and its instance profile, and return the profile's ARN."""
    with closing(server._client("iam")) as iam:
        trust = json.dumps({"Version": "2012-10-17", "Statement": [_TRUST]})
        iam.create_role(RoleName=role, AssumeRolePolicyDocument=trust)
        profile = iam.create_instance_profile(InstanceProfileName=f"{role}-profile")["InstanceProfile"]
        iam.add_role_to_instance_profile(InstanceProfileName=f"{role}-profile", RoleName=role)
    return str(profile["Arn"])


def create_superuser(server: AwsServer) -> tuple[str, str]:
    """Create a user with every permission, and return its access key ID and secret key."""
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
    with closing(server._client("iam")) as iam:
        iam.create_user(UserName="superuser")
        iam.put_user_policy(UserName="superuser", PolicyName="all", PolicyDocument=json.dumps(policy))
        key = iam.create_access_key(UserName="superuser")["AccessKey"]
    return key["AccessKeyId"], key["SecretAccessKey"]


def role_credentials(server: AwsServer, session: str) -> dict[str, str]:
    """Return temporary credentials of `ROLE` in the format of the instance metadata service."""
    with closing(server._client("sts")) as sts:
        return resources.role_credentials(sts, f"arn:aws:iam::123456789012:role/{ROLE}", session)


def create_administrator(server: AwsServer) -> dict[str, str]:
    """Create a user with only the permissions that the manual lists for `kage aws setup`.

    Return the environment variables that hold the user's credentials.
    """
    section = _PAGE.read_text().partition("\n## Permissions of the administrator\n")[2].partition("\n## ")[0]
    actions = re.findall(r"`([a-z0-9]+:[A-Z]\w+)`", section)
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": actions, "Resource": "*"}]}
    with closing(server._client("iam")) as iam:
        iam.create_user(UserName="admin")
        iam.put_user_policy(UserName="admin", PolicyName="setup", PolicyDocument=json.dumps(policy))
        key = iam.create_access_key(UserName="admin")["AccessKey"]
    return {"AWS_ACCESS_KEY_ID": key["AccessKeyId"], "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"]}
