"""A mock AWS account with a VPC and Debian images, to which a Terraform example is applied."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.aws_server import REGION, AwsServer
from tests.terraform import tool
from tests.terraform.images import register_debian_images

SERVICES = ("cloudwatch", "dynamodb", "ec2", "efs", "iam", "secretsmanager", "sns", "ssm", "sts")
# A Terraform override file that points the provider at the mock server and sets the cluster's arguments.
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
    """The mock account and a copy of an example in `folder`. The constructor applies
    nothing.
    """

    def __init__(self, server: AwsServer, folder: Path) -> None:
        server.control.reset()  # Earlier tests of this process may have left resources with the same names.
        self.ec2, self.folder, self.url = server.ec2(), folder, server.url
        self.world = server.load_reference_cluster()
        self.initial_instances = set(self.instances())
        self.images = register_debian_images(self.ec2)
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

    def configure(self, nodes: Mapping[str, Mapping[str, Any]], **cluster: Any) -> None:
        """Override the example's node and cluster settings, without applying them."""
        placed = {
            name: {"subnet_ids": self.subnets[name]} | dict(overrides) for name, overrides in nodes.items()
        }
        settings = {"nodes": placed} | cluster
        text = OVERRIDE.format(
            endpoints="\n    ".join(f'{service} = "{self.url}"' for service in SERVICES),
            settings="\n  ".join(f"{name} = {json.dumps(value)}" for name, value in settings.items()),
        )
        (self.folder / "test_override.tf").write_text(text)

    def apply(self, *, protected: bool, **nodes: dict[str, Any]) -> None:
        """Apply the example with the given node settings (`db_01` means db-01), and assert that nothing
        warns.
        """
        self.configure(
            {name.replace("_", "-"): overrides for name, overrides in nodes.items()},
            deletion_protection=protected,
        )
        assert "Warning" not in self.run_apply()

    def run_apply(self) -> str:
        """Run `terraform apply` with the current settings, and return its output."""
        return tool.terraform(self.folder, "apply", "-auto-approve", "-parallelism=40")

    def plan_actions(self) -> dict[str, str]:
        """Run `terraform plan`, and return the planned action for each resource address."""
        output = tool.terraform(self.folder, "plan", "-json", "-refresh=false")
        changes = [json.loads(line).get("change") for line in output.splitlines()]
        return {change["resource"]["addr"]: change["action"] for change in changes if change}

    def instances(self) -> dict[str, str]:
        """Return the image ID of each running instance, by instance name."""
        running = [{"Name": "instance-state-name", "Values": ["running"]}]
        found = self.ec2.describe_instances(Filters=running)["Reservations"]
        return {
            next(
                (tag["Value"] for tag in instance.get("Tags", ()) if tag["Key"] == "Name"),
                instance["InstanceId"],
            ): instance["ImageId"]
            for reservation in found
            for instance in reservation["Instances"]
        }

    def created_instances(self) -> dict[str, str]:
        """Return the image ID of each running instance that the example created, by instance name."""
        return {name: image for name, image in self.instances().items() if name not in self.initial_instances}

    def data_volumes(self) -> dict[str, str]:
        """Return the ID of each data volume, by its Name tag."""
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
        """Return the IDs of the volumes that have a snapshot."""
        return {
            snapshot["VolumeId"] for snapshot in self.ec2.describe_snapshots(OwnerIds=["self"])["Snapshots"]
        }
