"""The description of the lab, as read from `terraform output -json`."""

import subprocess
from pathlib import Path
from typing import Annotated

import msgspec

from agent.cli.lab.errors import LabError
from agent.decoding import convert, decode_json

TERRAFORM_TIMEOUT_S = 120.0
CLIENT = "client"  # The key of the client instance in the output `instances`.


class Service(msgspec.Struct, frozen=True, kw_only=True):
    """The output `service`: the cluster, and the address at which clients reach its database."""

    cluster: str
    region: str
    hierarchy: str
    address: str
    port: int
    endpoint: str | None  # The URL of the mock server on which the lab was created, or None for AWS.


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of the output `nodes`."""

    instance_id: str
    interface_ids: list[str]


class Lab(msgspec.Struct, frozen=True, kw_only=True):
    """The Terraform outputs that the check uses."""

    service: Service
    vpc_id: str
    subnet_ids: dict[str, str]
    nodes: Annotated[dict[str, Node], msgspec.Meta(min_length=2, max_length=2)]
    instances: dict[str, str]

    def peer_of(self, node: str) -> str:
        """Return the name of the other node."""
        return next(name for name in self.nodes if name != node)


class _Output(msgspec.Struct):
    value: object


def read_lab(directory: Path) -> Lab:
    """Run `terraform output -json` in `directory`, and return the lab that it describes."""
    argv = ("terraform", f"-chdir={directory}", "output", "-json", "-no-color")
    try:
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=TERRAFORM_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LabError(f"cannot run terraform: {error}", "check that Terraform is on the PATH") from error
    if done.returncode != 0:
        reason = done.stderr.decode(errors="replace").strip()
        raise LabError(f"`terraform output` failed in {directory}: {reason}", "run `terraform init` there")
    hint = "name the directory terraform/lab, and run `terraform apply` there to update its outputs"
    try:
        outputs = decode_json(done.stdout, type=dict[str, _Output])
        lab = convert({name: output.value for name, output in outputs.items()}, Lab)
    except msgspec.DecodeError as error:
        raise LabError(f"the outputs of {directory} do not describe the lab: {error}", hint) from error
    if missing := sorted({CLIENT, *lab.nodes} - lab.instances.keys()):
        raise LabError(f"the output `instances` of {directory} lacks {', '.join(missing)}", hint)
    return lab
