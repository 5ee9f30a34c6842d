"""An AWS account with a VPC and Debian's images, and the example for a VPC that is there, in a folder."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.aws_server import REGION, AwsServer
from tests.terraform import tool
from tests.terraform.images import offer_debian

SERVICES = ("cloudwatch", "dynamodb", "ec2", "iam", "secretsmanager", "sns", "ssm", "sts")
# Read as part of the example: where AWS is, and what it lacks there.
OVERRIDE = """
provider "aws" {{
  skip_credentials_validation = true
  skip_metadata_api_check     = true
  endpoints {{
    {endpoints}
  }}
}}
module "cluster" {{
  {settings}
}}
"""
PACKAGE = {"source": "https://packages.example.com/kagemusha_amd64.deb", "sha256": "0" * 64}


class Account:
    """Nothing of the example is applied yet."""

    def __init__(self, server: AwsServer, folder: Path) -> None:
        self.ec2, self.folder, self.url = server.ec2(), folder, server.url
        self.world = server.lay_world()
        self.before = set(self.instances())
        self.images = offer_debian(self.ec2)
        subnets = {
            node: [self.world.subnets[f"{node}-{index}"] for index in (0, 1)] for node in ("db-01", "db-02")
        }
        self.subnets = subnets | {"db-03": subnets["db-01"]}
        variables = {
            "region": REGION,
            "vpc_id": self.world.vpc_id,
            "subnet_ids": self.subnets,
            "route_table_ids": dict(enumerate(self.world.route_tables)),
            "client_ranges": ["10.0.0.0/16"],
            "package": PACKAGE,
        }
        (folder / "test.auto.tfvars.json").write_text(json.dumps(variables))

    def set(self, nodes: Mapping[str, Mapping[str, Any]], **cluster: Any) -> None:
        """Give these nodes, and the cluster, settings that the example leaves alone."""
        placed = {name: {"subnet_ids": self.subnets[name]} | dict(each) for name, each in nodes.items()}
        settings = {"nodes": placed} | cluster
        text = OVERRIDE.format(
            endpoints="\n    ".join(f'{each} = "{self.url}"' for each in SERVICES),
            settings="\n  ".join(f"{name} = {json.dumps(each)}" for name, each in settings.items()),
        )
        (self.folder / "test_override.tf").write_text(text)

    def apply(self, *, protected: bool, **nodes: dict[str, Any]) -> None:
        """With these settings of the nodes, db_01 and so on."""
        self.set(
            {name.replace("_", "-"): each for name, each in nodes.items()}, deletion_protection=protected
        )
        assert "Warning" not in self.applied()

    def applied(self) -> str:
        """Apply what is set; what Terraform said."""
        return tool.terraform(self.folder, "apply", "-auto-approve", "-parallelism=40")

    def planned(self) -> dict[str, str]:
        """What a plan would do to what: address -> action."""
        told = tool.terraform(self.folder, "plan", "-json", "-refresh=false")
        changes = [json.loads(line).get("change") for line in told.splitlines()]
        return {each["resource"]["addr"]: each["action"] for each in changes if each}

    def instances(self) -> dict[str, str]:
        """Those that run: by name, with their images."""
        running = [{"Name": "instance-state-name", "Values": ["running"]}]
        found = self.ec2.describe_instances(Filters=running)["Reservations"]
        return {
            next(
                (tag["Value"] for tag in each.get("Tags", ()) if tag["Key"] == "Name"), each["InstanceId"]
            ): each["ImageId"]
            for reservation in found
            for each in reservation["Instances"]
        }

    def made(self) -> dict[str, str]:
        """The example's."""
        return {name: image for name, image in self.instances().items() if name not in self.before}

    def copies(self) -> dict[str, str]:
        """The volumes with the data, by their names."""
        found = self.ec2.describe_volumes(Filters=[{"Name": "tag:Name", "Values": ["shop-*-data"]}])[
            "Volumes"
        ]
        return {
            tag["Value"]: volume["VolumeId"]
            for volume in found
            for tag in volume["Tags"]
            if tag["Key"] == "Name"
        }

    def snapshots(self) -> set[str]:
        """The volumes that a snapshot was made of."""
        return {each["VolumeId"] for each in self.ec2.describe_snapshots(OwnerIds=["self"])["Snapshots"]}
