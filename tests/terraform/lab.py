"""The reference cluster as Terraform creates it: real agents with the generated cluster.toml, key and IAM
roles.

Because the nodes are Linux namespaces, these parts of cluster.toml are replaced:
- The path of the key file.
- `self_fence`, which kills the node's process to simulate a power cut.
- The watchdog device, which belongs to the shared kernel.
- The scripts, which log each call before they run the example's scripts.
- The timing of heartbeats, checks and AWS calls.
- The mirror and its XFS, which need a kernel per node. A directory on the node's disk replaces them.
- The NFS export, which also needs a kernel per node, is left out.

Addresses, route tables, the arbiter's table, the SNS topic and the network device stay as Terraform wrote
them.
"""

import base64
import gzip
import json
import sys
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from tests.aws_server import REGION, World
from tests.aws_server.world import DESTINATION, WorldInterface, WorldNode
from tests.cluster.cluster import RESOURCE, Cluster
from tests.machines import cloud
from tests.machines.lab import NODES
from tests.machines.machine import wait_until
from tests.machines.settings import Settings, overlay
from tests.terraform import provider, tool
from tests.terraform.earlier_state import remove_new_tags

APPLY_TIMEOUT_S = 900.0
ACCOUNT = "123456789012"  # moto's account ID.
OPERATOR = tool.SETTINGS | {"AWS_ENDPOINT_URL": cloud.URL, "AWS_DEFAULT_REGION": REGION}
PARALLELISM = {  # Creating a resource mostly means waiting for AWS.
    f"TF_CLI_ARGS_{each}": "-parallelism=40" for each in ("apply", "plan", "destroy")
}
PACKAGE = {"source": "https://packages.example.com/kagemusha.deb", "sha256": "0" * 64}
NEW_RESOURCE_NAMES = {
    "allowed",
    "doctor",
    "nowhere",
    "protection",
    "instance_type",
    "zones",
    "interfaces",
}  # Names of Terraform resources that the first release did not have.
REGISTER_IMAGE = """
print(json.dumps(client("ec2").register_image(
    Name="debian-12", RootDeviceName="/dev/xvda", VirtualizationType="hvm",
    BlockDeviceMappings=[{"DeviceName": "/dev/xvda", "Ebs": {"VolumeSize": 8}}])["ImageId"]))
"""
INTERFACES = """
found = client("ec2").describe_network_interfaces(NetworkInterfaceIds=sys.argv[1:])["NetworkInterfaces"]
print(json.dumps({e["NetworkInterfaceId"]: [e["MacAddress"], e["PrivateIpAddress"]] for e in found}))
"""
ROLE = """
arn = client("iam").get_role(RoleName=sys.argv[1])["Role"]["Arn"]
made = client("sts").assume_role(RoleArn=arn, RoleSessionName="node")["Credentials"]
print(json.dumps([made["AccessKeyId"], made["SecretAccessKey"], made["SessionToken"]]))
"""
USER_DATA = """
found = client("ec2").describe_instance_attribute(InstanceId=sys.argv[1], Attribute="userData")
print(json.dumps(found["UserData"]["Value"]))
"""


class TerraformLab(Cluster):
    """The lab configuration applied to the mock AWS server, with nodes that run in Linux namespaces."""

    def __init__(self, settings: Settings, modules: Path) -> None:
        super().__init__(settings)
        self.folder = modules / "lab"
        self.outputs: dict[str, Any] = {}
        self.initial_inventory: dict[str, list[str]] = {}  # The AWS resources that existed before the apply.

    def _provision_aws(self) -> World:
        self._start_cloud("bare")
        image = self.python(REGISTER_IMAGE)
        variables = {"endpoint": cloud.URL, "image_id": image, "device": "eth0", "package": PACKAGE}
        variables["final_snapshot"] = True
        (self.folder / "test.auto.tfvars.json").write_text(json.dumps(variables))
        self.initial_inventory = self.inventory()
        self.terraform("apply", "-auto-approve")
        shown = json.loads(self.terraform("output", "-json"))
        self.outputs = {name: output["value"] for name, output in shown.items()}
        world = self._world()
        self.cloud.adopt(world)
        return world

    def _world(self) -> World:
        nodes = self.outputs["nodes"]
        ids = [interface_id for node in nodes.values() for interface_id in node["interface_ids"]]
        known = self.python(INTERFACES, *ids)
        return World(
            region=REGION,
            vpc_id=self.outputs["vpc_id"],
            subnets=self.outputs["subnet_ids"],
            route_tables=tuple(self.outputs["app_route_table_ids"].values()),
            destination=DESTINATION,
            nodes=tuple(
                WorldNode(
                    name,
                    node["instance_id"],
                    node["zone"],
                    tuple(
                        WorldInterface(interface_id, f"eth{index}", *known[interface_id])
                        for index, interface_id in enumerate(node["interface_ids"])
                    ),
                )
                for name, node in nodes.items()
            ),
        )

    def _distribute_key(self) -> None:
        """Fetch the cluster key on each node with the program from its user data and with its own IAM
        role.
        """
        for name in NODES:
            files = {file["path"]: file["content"] for file in self.user_data(name)["write_files"]}
            folder = self.disk(name) / "etc"
            program = self.disk(name) / "kagemusha-configure"
            program.write_text(files["/usr/local/sbin/kagemusha-configure"])
            (folder / "parameters.json").write_text(files["/etc/kagemusha/parameters.json"])
            self.vpc.run(sys.executable, str(program), str(folder), env=OPERATOR | self.role(name))

    def _base_config(self) -> str:
        text = self.outputs["cluster_toml"].replace('["nfs-dir1"]', '["cyss_cbgrn"]')
        return overlay(text, {f"{RESOURCE}.nfs-dir1": None})

    def user_data(self, host: str) -> dict[str, Any]:
        """Return the host's user data, parsed as cloud-init configuration."""
        packed = self.python(USER_DATA, self.outputs["instances"][host])
        found: dict[str, Any] = yaml.safe_load(gzip.decompress(base64.b64decode(packed)))
        return found

    def destroy(self) -> str:
        """Run `terraform destroy`, and power off each node as soon as its instance stops running."""
        return self.terraform("destroy", "-auto-approve", "-refresh=false", meanwhile=self._cut_power)

    def _cut_power(self) -> None:
        running = self.cloud.running()
        for node in self.world.nodes:
            if node.instance_id not in running:
                self.power_off(node.name)

    def plan_actions(self, *arguments: str) -> dict[str, str]:
        """Run `terraform plan`, and return the planned action for each resource address."""
        output = self.terraform("plan", "-json", "-refresh=false", *arguments)
        changes = [json.loads(line).get("change") for line in output.splitlines()]
        return {change["resource"]["addr"]: change["action"] for change in changes if change}

    def write_legacy_state(self) -> Path:
        """Write a copy of the state in the layout from before the `cluster` module existed. Return its
        path.
        """
        state = json.loads((self.folder / "terraform.tfstate").read_text())
        managed = [resource for resource in state["resources"] if resource["mode"] == "managed"]
        state["resources"] = [resource for resource in managed if resource["name"] not in NEW_RESOURCE_NAMES]
        remove_new_tags(state)
        for resource in state["resources"]:
            own = resource.pop("module", "").removeprefix("module.cluster").removeprefix(".")
            if own or resource["name"] == "virtual_ip":
                resource["module"] = own or "module.network"
            if own and resource["type"].startswith(("aws_iam", "aws_ebs_volume", "aws_volume_attachment")):
                for instance in resource["instances"]:
                    del instance["index_key"]
            if own and resource["type"] == "aws_instance":
                interfaces = self._interfaces(own.split('"')[1])
                resource["instances"][0]["attributes"] |= {
                    "launch_template": [],
                    "network_interface": interfaces,
                }
        file = self.folder / "before.tfstate"
        file.write_text(json.dumps(state))
        return file

    def _interfaces(self, node: str) -> list[dict[str, Any]]:
        """Return the node's network interfaces as inline blocks of the instance, as in the first release."""
        found = self.outputs["nodes"][node]["interface_ids"]
        same = {"delete_on_termination": False, "network_card_index": 0}
        return [
            same | {"device_index": index, "network_interface_id": interface_id}
            for index, interface_id in enumerate(found)
        ]

    @cached_property
    def _shared_provider(self) -> dict[str, str]:
        """Start a provider that runs as long as the VPC, and return the variable that selects it."""
        argv = provider.command(self.folder, Path("/run"))
        return provider.wait_ready(self.vpc.spawn(*argv, log="provider.log", env=tool.SETTINGS).log)

    def terraform(self, *arguments: str, meanwhile: Callable[[], None] = lambda: None) -> str:
        """Run Terraform in the VPC's namespace, where the mock server listens, and return its output.

        `meanwhile` is called repeatedly while Terraform runs.
        """
        log = f"terraform-{arguments[0]}.log"
        (self.logs / log).unlink(missing_ok=True)
        env = tool.SETTINGS | PARALLELISM | self._shared_provider
        process = self.vpc.spawn(*tool.command(self.folder, *arguments), log=log, env=env)

        def ended() -> bool:
            meanwhile()
            return not process.running

        wait_until(ended, APPLY_TIMEOUT_S, log, interval_s=0.1)
        code = process.wait(1)
        if code != 0:
            raise tool.TerraformError(f"{' '.join(arguments)}: exit {code}\n{tool.tail(process.log)}")
        return process.log.read_text()

    def python(self, program: str, *arguments: str, env: Mapping[str, str] = OPERATOR) -> Any:
        """Run a short boto3 program in the VPC's namespace, and return its output decoded as JSON."""
        start = "import boto3, json, sys\nclient = boto3.client\n"
        argv = (sys.executable, "-c", start + program, *arguments)
        return json.loads(self.vpc.run(*argv, env=env, timeout_s=60))

    def use_roles(self) -> None:
        """Make each agent call AWS with only the credentials of its node's IAM role."""
        for name in NODES:
            self.agents[name] = self._create_agent(name, **self.role(name))

    def role(self, node: str) -> dict[str, str]:
        """Assume the node's IAM role, and return the session's credentials as environment variables."""
        key, secret, token = self.python(ROLE, self.outputs["nodes"][node]["role_name"])
        return {"AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": secret, "AWS_SESSION_TOKEN": token}

    def inventory(self) -> dict[str, list[str]]:
        """Return the IDs of all AWS resources of each type that the lab creates."""
        argv = (sys.executable, "-m", "tests.terraform.inventory")
        found: dict[str, list[str]] = json.loads(self.vpc.run(*argv, env=OPERATOR, timeout_s=60))
        return found
