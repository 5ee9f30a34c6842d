"""Plan-only tests of the lab and the network module with non-default settings.

They cover a region without a zone "c", other address ranges, Graviton instances, a missing examples/
directory, and a network that is created together with the target of its virtual IP.
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import boto3
import pytest

from tests.aws_server import AwsServer
from tests.terraform import tool
from tests.terraform.images import register_debian_images

pytestmark = pytest.mark.timeout(900)
REGION = "us-west-1"
SETTINGS = {
    "region": REGION,
    "name": "second",
    "vpc_range": "10.8.0.0/16",
    "virtual_ip": "10.1.0.11/32",
    "node_type": "t4g.medium",
    "package": {"source": "https://packages.example.com/kagemusha_arm64.deb", "sha256": "0" * 64},
}

NETWORK = """
module "network" {
  source               = "../modules/network"
  name                 = "own"
  virtual_ip           = "10.1.0.10/32"
  virtual_ip_interface = aws_network_interface.node.id
  zones = {
    for index, letter in ["a", "b"] : letter => {
      zone        = "${var.region}${letter}"
      public      = "10.0.${index}.0/24"
      app         = "10.0.${index + 2}.0/24"
      cluster     = "10.0.${index + 4}.0/24"
      replication = "10.0.${index + 6}.0/24"
    }
  }
}
resource "aws_network_interface" "node" {
  subnet_id = module.network.subnet_ids["cluster-a"]
}
"""


@pytest.fixture
def server() -> Iterator[AwsServer]:
    """Yield an empty mock AWS server."""
    with AwsServer() as server:
        yield server


@pytest.fixture
def images(server: AwsServer) -> dict[str, str]:
    """Register Debian images in the region, and return their IDs by architecture."""
    keys = {"aws_access_key_id": "AKIA", "aws_secret_access_key": "secret"}
    with closing(boto3.client("ec2", region_name=REGION, endpoint_url=server.url, **keys)) as ec2:
        return register_debian_images(ec2)


@pytest.fixture
def lab(modules: Path, server: AwsServer, images: dict[str, str], tmp_path: Path) -> Path:
    """Return an initialised copy of the lab that is configured with `SETTINGS`."""
    folder = tool.copy_modules(tmp_path) / "lab"
    tool.initialise_like(modules / "lab", folder)
    (folder / "test.auto.tfvars.json").write_text(json.dumps(SETTINGS | {"endpoint": server.url}))
    return folder


def test_zones_ranges_and_images_follow_region_and_variables(lab: Path, images: dict[str, str]) -> None:
    resolver = ("-var=resolver_endpoint=true", '-var=on_premises_ranges=["192.168.0.0/16"]')
    tool.terraform(lab, "plan", "-out=planned", *resolver)
    planned = json.loads(tool.terraform(lab, "show", "-json", "planned"))["resource_changes"]
    made = [each for each in planned if each["mode"] == "managed"]

    def every(kind: str, key: str) -> set[Any]:
        return {each["change"]["after"][key] for each in made if each["type"] == kind}

    assert every("aws_subnet", "availability_zone") == {f"{REGION}a", f"{REGION}b"}
    assert all(each.startswith("10.8.") for each in every("aws_subnet", "cidr_block"))
    assert every("aws_instance", "ami") == {images["arm64"]}
    assert every("aws_instance", "instance_type") == {"t4g.medium", "t4g.micro"}
    after = {each["address"]: each["change"]["after"] for each in made}
    endpoint, group = (
        after["aws_route53_resolver_endpoint.inbound[0]"],
        after["aws_security_group.resolver[0]"],
    )
    assert (endpoint["direction"], len(endpoint["ip_address"])) == ("INBOUND", 2)
    rules = {(rule["protocol"], rule["to_port"], *rule["cidr_blocks"]) for rule in group["ingress"]}
    assert rules == {("tcp", 53, "192.168.0.0/16"), ("udp", 53, "192.168.0.0/16")}


@pytest.mark.long
def test_resolver_endpoint_needs_on_premises_ranges(lab: Path) -> None:
    with pytest.raises(tool.TerraformError, match="resolver_endpoint needs on_premises_ranges"):
        tool.terraform(lab, "plan", "-var=resolver_endpoint=true")


def test_plan_fails_without_examples_directory(lab: Path) -> None:
    shutil.rmtree(lab.parents[1] / "examples")
    with pytest.raises(tool.TerraformError, match="There is no examples/garoon"):
        tool.terraform(lab, "plan")


def test_network_routes_virtual_ip_to_interface_created_in_same_plan(lab: Path) -> None:
    for file in lab.glob("*.tf"):
        if file.stem not in ("provider_override", "providers", "variables", "versions"):
            file.unlink()
    (lab / "main.tf").write_text(NETWORK)
    assert tool.terraform(lab, "plan").count("# module.network.aws_route.virtual_ip[") == 2
