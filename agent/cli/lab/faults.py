"""The forced stop and the partition of a lab node, and their removal.

The partition attaches a network ACL without rules to the node's subnets. A network ACL is stateless, so it
also drops the packets of established connections, which a security group would keep admitting.

Invariants:
- A fault affects only instances and subnets that Terraform lists, and that are in the lab's VPC.
- A subnet that contains an attached network interface of anything but the node is never isolated.
- Only network ACLs with the tag `ACL_TAG` are deleted.
"""

import time
from typing import Any

from agent.cli.lab.account import Account
from agent.cli.lab.errors import LabError, retry
from agent.cli.lab.outputs import CLIENT
from agent.cli.lab.undo_log import Changes, UndoLog

LAB_TAG, ACL_TAG = "kagemusha", "kagemusha:lab-check"  # The value of both is the cluster's name.
# EC2 is eventually consistent, so a recent change that is not visible yet may still have been made.
CONSISTENCY_DELAY_S = 15.0
UNDO_TIMEOUT_S = 600.0


class Faults:
    """The injector of faults into the lab, which records each one in the undo log first."""

    def __init__(self, account: Account, log: UndoLog) -> None:
        self._account, self._lab, self._log = account, account.lab, log

    def verify(self) -> None:
        """Raise LabError unless the resources belong to the lab, and the user may undo each fault."""
        for host in (*self._lab.nodes, CLIENT):
            if (state := self._own_instance(host)["State"]["Name"]) != "running":
                raise LabError(f"the instance of {host} is {state}", "start it, and run the check again")
        for acl in self._isolating_acls():
            raise LabError(
                f"the network ACL {acl['NetworkAclId']} belongs to a check from another directory",
                "wait until that check has ended, or run `kage lab check --undo` in its directory",
            )
        for node in self._lab.nodes:
            for operation in ("stop_instances", "start_instances"):
                self._dry_run(operation, InstanceIds=[self._lab.instances[node]])
            for subnet in self.subnets(node):
                association = self._association(subnet)
                self._dry_run(
                    "replace_network_acl_association",
                    AssociationId=association["NetworkAclAssociationId"],
                    NetworkAclId=association["NetworkAclId"],
                )

    def subnets(self, node: str) -> list[str]:
        """Return the IDs of a node's subnets. Raise LabError unless the node has them to itself."""
        own = self._lab.nodes[node].interface_ids
        found = self._account.ec2("describe_network_interfaces", NetworkInterfaceIds=own)
        # The first interface's subnet is cut first. If replication failed first, the owner could mark the
        # standby's replica as stale, and the standby could then not take over.
        interfaces = sorted(
            found["NetworkInterfaces"], key=lambda item: own.index(item["NetworkInterfaceId"])
        )
        subnets = list(dict.fromkeys(interface["SubnetId"] for interface in interfaces))
        if foreign := sorted(set(subnets) - set(self._lab.subnet_ids.values())):
            raise LabError(f"{node} is in {foreign[0]}, which is not a subnet of the lab")
        found = self._account.ec2("describe_network_interfaces", Filters=_filters({"subnet-id": subnets}))
        for interface in found["NetworkInterfaces"]:
            # An unattached interface carries no traffic. The lab has one as the routes' first target.
            if interface["NetworkInterfaceId"] not in own and interface["Status"] != "available":
                raise LabError(
                    f"a partition of {node} would also cut off {interface['NetworkInterfaceId']}",
                    f"move that network interface out of {interface['SubnetId']}",
                )
        return subnets

    def stop(self, node: str, changes: Changes) -> None:
        """Stop a node's instance without shutting down its operating system."""
        changes.stopped = node
        self._log.save(changes)
        skip = {"SkipOsShutdown": True} if self._account.can_skip_shutdown else {}
        self._account.ec2("stop_instances", InstanceIds=[self._lab.instances[node]], Force=True, **skip)

    def isolate(self, node: str, changes: Changes) -> None:
        """Cut a node off from its peer, the clients and the AWS APIs, including the arbiter."""
        subnets = self.subnets(node)
        changes.original_acls = {subnet: self._association(subnet)["NetworkAclId"] for subnet in subnets}
        self._log.save(changes)
        tags = [{"Key": key, "Value": self._lab.service.cluster} for key in (LAB_TAG, ACL_TAG)]
        acl = self._account.ec2(
            "create_network_acl",
            VpcId=self._lab.vpc_id,
            TagSpecifications=[{"ResourceType": "network-acl", "Tags": tags}],
        )["NetworkAcl"]["NetworkAclId"]

        def attach() -> None:
            for subnet in subnets:
                self._attach(self._association(subnet), acl)

        retry(attach, CONSISTENCY_DELAY_S, f"{acl} to be attached to the subnets of {node}")

    def remove(self, changes: Changes) -> None:
        """Undo the faults in `changes`, whether they were injected completely, partly or not at all."""
        visible_time = min(changes.saved_time, time.time()) + CONSISTENCY_DELAY_S
        if changes.original_acls:
            retry(lambda: self._reconnect(changes, visible_time), UNDO_TIMEOUT_S, "the partition to end")
            changes.original_acls = {}
            self._log.save(changes)
        if node := changes.stopped:
            retry(lambda: self._start(node, visible_time), UNDO_TIMEOUT_S, f"{node} to start")
            changes.stopped = None
            self._log.save(changes)

    def _start(self, node: str, visible_time: float) -> None:
        instance = self._own_instance(node)
        state = instance["State"]["Name"]
        if state == "stopped":
            self._account.ec2("start_instances", InstanceIds=[instance["InstanceId"]])
        elif state == "stopping" or (state == "running" and time.time() < visible_time):
            raise LabError(f"its instance is {state}")

    def _reconnect(self, changes: Changes, visible_time: float) -> None:
        acls = self._isolating_acls()
        if not acls and time.time() < visible_time:
            raise LabError("EC2 does not list its network ACL yet")
        for acl in acls:
            for association in acl["Associations"]:
                if original := changes.original_acls.get(association["SubnetId"]):
                    self._attach(association, original)
            # EC2 refuses this while a subnet uses the ACL, so its success proves that the partition is over.
            self._account.ec2("delete_network_acl", NetworkAclId=acl["NetworkAclId"])

    def _own_instance(self, host: str) -> Any:
        """Return the description of a host's instance. Raise LabError if it does not belong to the lab."""
        instance, cluster = self._account.describe(host), self._lab.service.cluster
        if instance["State"]["Name"] in {"shutting-down", "terminated"}:
            return instance  # EC2 no longer reports its VPC, and nothing acts on it.
        tagged = {"Key": LAB_TAG, "Value": cluster} in instance.get("Tags", [])
        if not tagged or instance.get("VpcId") != self._lab.vpc_id:
            raise LabError(
                f"the instance {instance['InstanceId']} of {host} does not belong to the lab: it must be in "
                f"{self._lab.vpc_id} and have the tag {LAB_TAG}={cluster}",
                "run `terraform apply` to update the outputs and the tags",
            )
        return instance

    def _isolating_acls(self) -> list[Any]:
        filters = _filters({"vpc-id": [self._lab.vpc_id], f"tag:{ACL_TAG}": [self._lab.service.cluster]})
        return list(self._account.ec2("describe_network_acls", Filters=filters)["NetworkAcls"])

    def _association(self, subnet: str) -> Any:
        found = self._account.ec2("describe_network_acls", Filters=_filters({"vpc-id": [self._lab.vpc_id]}))
        for acl in found["NetworkAcls"]:
            for association in acl["Associations"]:
                if association["SubnetId"] == subnet:
                    return association
        raise LabError(f"EC2 lists no network ACL for {subnet} in {self._lab.vpc_id}")

    def _attach(self, association: Any, acl: str) -> None:
        if association["NetworkAclId"] != acl:
            self._account.ec2(
                "replace_network_acl_association",
                AssociationId=association["NetworkAclAssociationId"],
                NetworkAclId=acl,
            )

    def _dry_run(self, operation: str, **parameters: Any) -> None:
        try:
            self._account.ec2(operation, DryRun=True, **parameters)
        except LabError as error:
            if error.code != "DryRunOperation":
                raise


def _filters(values: dict[str, list[str]]) -> list[dict[str, object]]:
    return [{"Name": name, "Values": accepted} for name, accepted in values.items()]
