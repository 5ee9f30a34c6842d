"""Boots the user data of the Terraform modules through the cloud-init of Debian 12's image for EC2."""

import base64
import hashlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.aws_server import World
from tests.aws_server.world import WorldInterface, WorldNode
from tests.lab import image
from tests.lab.cluster import GuestClient
from tests.lab.lab import NODES
from tests.lab.page import Step
from tests.lab.stock_image import IMAGES
from tests.lab.stock_instances import TIMEOUT_S, StockInstances
from tests.lab.stock_operator import Operator
from tests.lab.stock_package import build_package
from tests.machines import cloud
from tests.machines.machine import PROJECT
from tests.support.logs import LOGS
from tests.terraform import account, tool

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

EXAMPLE = "examples/existing-vpc"
HTTPS_ADDRESS = f"{cloud.ADDRESS}:443"
CERTIFICATE = "/etc/ssl/lab.pem"
# The first-boot program downloads no SSM agent if this unit exists.
SSM_AGENT = {"/etc/systemd/system/amazon-ssm-agent.service": "[Service]\nExecStart=true\n"}
WAIT_FOR_FIRST_BOOT = """
while [ "$(systemctl is-active kagemusha-first-boot)" = activating ]; do
    [ "$(systemctl show --property NRestarts --value kagemusha-first-boot)" = 0 ] || break
    sleep 10
done
journalctl --no-pager --unit kagemusha-first-boot --output cat
"""


class TerraformInstances(StockInstances):
    """The instances that Terraform creates for the example, each with its user data and its role."""

    def __init__(self, example: Path) -> None:
        super().__init__(IMAGES["12"])
        self._example = example
        self._nodes: dict[str, Any] = {}  # The module's output of that name.

    def _launch_instances(self) -> World:
        self.cloud.start(self.vpc)
        world = self.cloud.world()
        self._configure_example(world, self._publish_package())
        self._run_terraform("apply", "-auto-approve", "-parallelism=40")
        self._nodes = json.loads(self._run_terraform("output", "-json"))["cluster"]["value"]["nodes"]
        self._stand_ins |= SSM_AGENT
        return replace(world, nodes=tuple(map(self._describe_node, NODES)))

    def _publish_package(self) -> dict[str, str]:
        """Serve the package by HTTPS, and return the value of the module's variable `package`."""
        package = build_package(self.stock)
        (self.published / "kagemusha.deb").symlink_to(package)
        key, certificate = str(self.directory / "key.pem"), str(self.directory / "certificate.pem")
        request = ("openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/CN=lab")
        files = ("-addext", f"subjectAltName=IP:{cloud.ADDRESS}", "-keyout", key, "-out", certificate)
        subprocess.run((*request, *files), check=True, capture_output=True, timeout=60)
        server = ("openssl", "s_server", "-WWW", "-accept", HTTPS_ADDRESS, "-key", key, "-cert", certificate)
        self.vpc.spawn("env", "--chdir", str(self.published), *server, log="https.log")
        self._stand_ins[CERTIFICATE] = Path(certificate).read_text()
        self._stand_ins["/etc/systemd/system.conf.d/tls.conf"] = (
            f"[Manager]\nDefaultEnvironment=SSL_CERT_FILE={CERTIFICATE}\n"
        )
        digest = hashlib.sha256(package.read_bytes()).hexdigest()
        return {"source": f"https://{HTTPS_ADDRESS}/kagemusha.deb", "sha256": digest}

    def _configure_example(self, world: World, package: dict[str, str]) -> None:
        variables = {
            "region": world.region,
            "vpc_id": world.vpc_id,
            "subnet_ids": {node: [world.subnets[f"{node}-{index}"] for index in (0, 1)] for node in NODES},
            "route_table_ids": dict(enumerate(world.route_tables)),
            "client_ranges": ["10.0.0.0/16"],
            "package": package,
            "data_volume_gib": 1,
        }
        (self._example / "test.auto.tfvars.json").write_text(json.dumps(variables))
        root = [{"DeviceName": "/dev/xvda", "Ebs": {"VolumeSize": 8}}]
        ami = self.ec2("register_image", Name="debian", RootDeviceName="/dev/xvda", BlockDeviceMappings=root)
        endpoints = "\n".join(f'{service} = "{cloud.URL}"' for service in account.SERVICES)
        override = account.OVERRIDE.format(endpoints=endpoints, settings=f'image_id = "{ami["ImageId"]}"')
        (self._example / "test_override.tf").write_text(override)

    def _run_terraform(self, *arguments: str) -> str:
        return self.vpc.run(*tool.command(self._example, *arguments), env=tool.SETTINGS, timeout_s=TIMEOUT_S)

    def _describe_node(self, name: str) -> WorldNode:
        interfaces = []
        for index, interface_id in enumerate(self._nodes[name]["interface_ids"]):
            response = self.ec2("describe_network_interfaces", NetworkInterfaceIds=[interface_id])
            (found,) = response["NetworkInterfaces"]
            interfaces.append(
                WorldInterface(interface_id, f"eth{index}", found["MacAddress"], found["PrivateIpAddress"])
            )
        return WorldNode(name, self._nodes[name]["instance_id"], self._nodes[name]["zone"], tuple(interfaces))

    def _build(self) -> None:
        super()._build()
        for name, node in self._nodes.items():
            found = self.ec2(
                "describe_instance_attribute", InstanceId=node["instance_id"], Attribute="userData"
            )
            role = self.cloud.call("iam", "get_role", RoleName=node["role_name"])["Role"]
            session = {"RoleArn": role["Arn"], "RoleSessionName": name, "DurationSeconds": 43_200}
            keys = self.cloud.call("sts", "assume_role", **session)["Credentials"]
            self.cloud.change_metadata(
                name,
                user_data=base64.b64decode(found["UserData"]["Value"]),
                role=node["role_name"],
                credentials={**keys, "Code": "Success", "Token": keys["SessionToken"]},
            )
        self.cloud.enforce_iam(enforced=True)


@pytest.fixture
def operator(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Operator]:
    """Provide the instances after `terraform apply`, before their first boot."""
    example = tool.copy_modules(tmp_path) / EXAMPLE
    try:
        tool.initialise(example, tool.majors()[-1])
        lab = TerraformInstances(example)
    except (tool.ToolUnavailableError, image.LabUnavailableError) as exc:
        pytest.skip(str(exc))
    with lab:
        request.node.stash[LOGS] = lab.log_tails
        yield Operator(lab)


def test_user_data_forms_a_cluster_whose_mirror_survives_a_reboot(operator: Operator) -> None:
    lab = operator.lab

    def has_both_paths(node: str) -> bool:
        nodes = GuestClient(lab.guests[node]).status().nodes
        return [path.state for peer in nodes for path in peer.paths] == ["up", "up"]

    lab.start()
    output = operator.follow(Step(NODES, WAIT_FOR_FIRST_BOOT))
    assert output.count("kagemusha-first-boot: the agent is running\n") == len(NODES)
    assert [guest.run("hostname").strip() for guest in lab.guests.values()] == list(NODES)
    operator.wait(lambda: all(map(has_both_paths, NODES)), "both comm paths are up")

    page = (PROJECT / "terraform" / EXAMPLE / "README.md").read_text()
    (create,) = (line for line in page.splitlines() if line.startswith("kage mirror create"))
    operator.type("db-01", create)
    assert operator.wait_protected() == "db-01"
    operator.type("db-01", "echo kept >/mnt/data/file; sync /mnt/data/file")
    operator.follow(Step(NODES, "update-initramfs -u"))
    lab.shut_down("db-01")
    lab.start("db-01")
    assert operator.wait_protected() == "db-02"
    assert lab.guests["db-02"].read("/mnt/data/file") == "kept\n"
    operator.wait(lambda: all(map(has_both_paths, NODES)), "both comm paths are up")
    assert "mdadm takes" not in operator.type(
        "db-01", "ip -brief address; ip route; ip rule; kage doctor | cat"
    )
