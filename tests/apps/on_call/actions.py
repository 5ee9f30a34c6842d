"""The steps from which faults, repairs and harmless events are composed."""

import time
from collections.abc import Callable

from tests.apps.on_call.cluster import AwsCluster, Cluster
from tests.apps.site import OWNER, STANDBY, StepError, eventually
from tests.apps.throttle import short_of_memory
from tests.aws_server import faults
from tests.aws_server.new_account import ROLE

Action = Callable[[Cluster], None]
AVAILABLE_MEMORY_BYTES = 200 << 20


def on(node: str, script: str) -> Action:
    """Return an action that runs a script on one host, with the application's units in $UNITS."""

    def run(cluster: Cluster) -> None:
        cluster.require(node, f"UNITS='{cluster.units}'; {script}")

    return run


def on_both(script: str) -> Action:
    """Return an action that runs a script on both nodes, as configuration management would."""

    def run(cluster: Cluster) -> None:
        for node in (STANDBY, OWNER):
            on(node, script)(cluster)

    return run


def on_active(script: str) -> Action:
    """Return an action that runs a script on the node that has the virtual IP address."""
    return lambda cluster: on(cluster.address_holder() or OWNER, script)(cluster)


def outside(script: str) -> Action:
    """Return an action that runs a script in the VPC, where the data disk is mounted on `shared`."""

    def run(cluster: Cluster) -> None:
        cluster.run_outside(script).require("the VPC", script)

    return run


def cut_power(node: str) -> Action:
    """Return an action that powers off a node without a shutdown."""
    return lambda cluster: cluster.cut_power(node)


def boot(node: str) -> Action:
    """Return an action that powers on a node."""
    return lambda cluster: cluster.boot(node)


def reboot(node: str) -> Action:
    """Return an action that shuts down a node, and boots it again."""
    return lambda cluster: cluster.reboot(node)


def check_disk(cluster: Cluster) -> None:
    """Power off the hosts, which all hold the data disk, repair its filesystem, and boot them again."""
    for node in cluster.boxes:
        cluster.require(node, "sync --file-system /")
        cluster.cut_power(node)
    outside("umount shared; e2fsck -p images/data || test $? = 1; mount -o loop images/data shared")(cluster)
    for node in cluster.boxes:
        cluster.boot(node)
    if not eventually(lambda: "seen from" in cluster.read_status(OWNER), 120, 2):
        raise StepError("the agent has not started")


def limit_memory(cluster: Cluster) -> None:
    """Leave each node little memory until the repair."""
    for node in (OWNER, STANDBY):
        cluster.until_repair.enter_context(short_of_memory(cluster.boxes[node], AVAILABLE_MEMORY_BYTES))


def load_processors(cluster: Cluster) -> None:
    """Keep the owner's processors busy for 15 s."""
    spin = "for worker in 1 2 3 4; do timeout 15 sh -c 'while :; do :; done' & done; wait"
    with cluster.confined(OWNER):
        cluster.require(OWNER, f'systemd-run --wait --collect sh -c "{spin}"')


def remove_policies(cluster: Cluster) -> None:
    """Remove every policy from the nodes' role."""
    assert isinstance(cluster, AwsCluster)
    call = cluster.cloud.call
    for name in call("iam", "list_role_policies", RoleName=ROLE)["PolicyNames"]:
        call("iam", "delete_role_policy", RoleName=ROLE, PolicyName=name)
    for policy in call("iam", "list_attached_role_policies", RoleName=ROLE)["AttachedPolicies"]:
        call("iam", "detach_role_policy", RoleName=ROLE, PolicyArn=policy["PolicyArn"])


def throttle_aws(cluster: Cluster) -> None:
    """Make AWS throttle the next call to EC2, and all calls in the five seconds after it."""
    assert isinstance(cluster, AwsCluster)
    cluster.cloud.set_faults(faults.throttle("ec2:*", left=1))
    if not eventually(lambda: cluster.cloud.faults()[0].left == 0, 120, 0.1):
        raise StepError("no node has called EC2")
    cluster.cloud.set_faults(faults.throttle())
    time.sleep(5)
    cluster.cloud.set_faults()
