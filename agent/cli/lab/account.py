"""Blocking access to the lab's AWS account with the user's credentials: EC2 calls and SSM Run Command."""

import math
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from agent.aws.errors import error_from_response
from agent.cli.lab.errors import LabError, retry
from agent.cli.lab.outputs import Lab
from agent.system.manual import page

DELIVERY_TIMEOUT_S = 30  # The minimum that SSM accepts. A command that is not delivered by then never runs.
COMMAND_TIMEOUT_S = 60.0
_UNFINISHED = frozenset({"Pending", "InProgress", "Delayed", "Cancelling"})
_HINTS = {
    "InvalidInstanceId": "check that the instance is running, and that `aws ssm start-session` reaches it",
    "InvalidInstanceID.NotFound": "check that your credentials belong to the lab's account",
}
_DEFAULT_HINT = f"check your AWS credentials, and the permissions in {page('docs/how-to/check-the-lab.md')}"


class Account:
    """The EC2 and SSM APIs of the lab's region. Every failure is raised as a LabError."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        config = Config(connect_timeout=10, read_timeout=30, retries={"mode": "standard", "max_attempts": 4})
        try:
            session = botocore.session.get_session()
            self._clients: dict[str, Any] = {
                name: session.create_client(
                    name, lab.service.region, endpoint_url=lab.service.endpoint, config=config
                )
                for name in ("ec2", "ssm")
            }
        except BotoCoreError as error:
            raise LabError(f"cannot create an AWS client: {error}", _DEFAULT_HINT) from error

    def close(self) -> None:
        """Close the connections to AWS."""
        for client in self._clients.values():
            client.close()

    def ec2(self, operation: str, **parameters: Any) -> Any:
        """Call an EC2 operation, such as "stop_instances", and return its response."""
        return self._call("ec2", operation, parameters)

    @property
    def can_skip_shutdown(self) -> bool:
        """Return whether the installed botocore knows the parameter `SkipOsShutdown` of StopInstances."""
        operation = self._clients["ec2"].meta.service_model.operation_model("StopInstances")
        return "SkipOsShutdown" in operation.input_shape.members

    def describe(self, host: str) -> Any:
        """Return EC2's description of the instance of a lab host, such as "db-01"."""
        instance_id = self.lab.instances[host]
        for reservation in self.ec2("describe_instances", InstanceIds=[instance_id])["Reservations"]:
            return reservation["Instances"][0]
        raise LabError(f"the instance {instance_id} of {host} no longer exists", "run `terraform apply`")

    def run(self, host: str, script: str) -> str:
        """Run a shell script as root on a lab host, and return its standard output."""
        return self.collect(host, self.send(host, script, COMMAND_TIMEOUT_S), COMMAND_TIMEOUT_S)

    def send(self, host: str, script: str, timeout_s: float) -> str:
        """Start a shell script that may run for `timeout_s` on a lab host, and return the command's ID."""
        request = {
            "InstanceIds": [self.lab.instances[host]],
            "DocumentName": "AWS-RunShellScript",
            "Comment": "kage lab check",
            "TimeoutSeconds": DELIVERY_TIMEOUT_S,
            "Parameters": {"commands": [script], "executionTimeout": [str(math.ceil(timeout_s))]},
        }
        try:
            return str(self._call("ssm", "send_command", request)["Command"]["CommandId"])
        except LabError as error:
            raise LabError(f"cannot run a command on {host}: {error.text}", error.hint) from error

    def collect(self, host: str, command_id: str, timeout_s: float) -> str:
        """Wait for a command to finish, and return its standard output. Raise LabError if it failed."""

        def fetch() -> Any:
            request = {"CommandId": command_id, "InstanceId": self.lab.instances[host]}
            invocation = self._call("ssm", "get_command_invocation", request)
            if invocation["Status"] in _UNFINISHED:
                raise LabError(f"its status is {invocation['Status']}")
            return invocation

        result = retry(fetch, DELIVERY_TIMEOUT_S + timeout_s, f"the command {command_id} on {host}")
        if result["Status"] != "Success":
            reason = result.get("StandardErrorContent", "").strip() or result["Status"]
            raise LabError(f"a command failed on {host}: {reason}")
        return str(result["StandardOutputContent"])

    def _call(self, service: str, operation: str, parameters: dict[str, Any]) -> Any:
        try:
            return getattr(self._clients[service], operation)(**parameters)
        except ClientError as error:
            code = error.response.get("Error", {}).get("Code", "")
            failure = error_from_response(service, operation, code, text=str(error), status=0)
            raise LabError(failure.text, failure.unless_scp(_HINTS.get(code, _DEFAULT_HINT)), code) from error
        except BotoCoreError as error:
            raise LabError(f"{service} {operation} failed: {error}", _DEFAULT_HINT) from error
