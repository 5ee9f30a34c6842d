"""Tests the guided entry points with real agents and IAM, on hosts whose network devices differ in name.

The hosts know the fake AWS only from the agent's environment file, which the commands must therefore read.
"""

import json
from collections.abc import Iterator
from contextlib import closing
from ipaddress import IPv4Interface, ip_address
from pathlib import Path
from typing import Any

import boto3
import pytest

from agent.guided.conventions import NewCluster, render_config
from tests.aws_server import REGION, Rule
from tests.aws_server.entry_points import PORT, EntryPoints
from tests.aws_server.world import WorldNode
from tests.kits.ip.conftest import in_namespace
from tests.machines import cloud
from tests.machines.machine import Machine, wait_until
from tests.machines.network import Device, Network
from tests.machines.reference import KAGE
from tests.support.capabilities import SYSTEMD, require
from tests.systemd.applications import CURL
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer
from tests.systemd.test_protect import FILES, VIP, hierarchies
from tests.systemd.unit_cluster import Cluster

pytestmark = pytest.mark.timeout(900)

ADDRESSES = {"db-01": ip_address("10.0.3.4"), "db-02": ip_address("10.0.6.4")}
CONFIG = render_config(NewCluster(name="shop", nodes=ADDRESSES, vip=ip_address(VIP), watchdog=None))
PROTECT = "protect app.service --check http://:8000/ --yes"
ENVIRONMENT = "/etc/kagemusha/environment"


class Instances(Cluster):
    """Two systemd containers as the instances of a new account, which has unused entry points."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, CONFIG + '[self_fence]\ncommand = ["/bin/false"]\n', FILES)
        self.cloud, self._session = cloud.Cloud(folder / "aws.sock"), boto3.Session(region_name=REGION)
        self._keys: dict[str, Any] = {"aws_access_key_id": "test", "aws_secret_access_key": "test"}

    def launch(self) -> None:
        """Create the account, and boot the hosts without their agents."""
        self.vpc.boot()
        self.network = Network(self.vpc, (cloud.ADDRESS,))
        self.cloud.start(self.vpc, "new")
        self.cloud.enforce_iam(enforced=False)
        self.entries = EntryPoints(self._call, self.cloud.world())
        self.entries.make_subnets_public()
        policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
        self._call("iam", "create_user", UserName="test")
        self._call(
            "iam", "put_user_policy", UserName="test", PolicyName="all", PolicyDocument=json.dumps(policy)
        )
        key = self._call("iam", "create_access_key", UserName="test")["AccessKey"]
        self._keys = {
            "aws_access_key_id": key["AccessKeyId"],
            "aws_secret_access_key": key["SecretAccessKey"],
        }
        self.cloud.enforce_iam(enforced=True)
        for index, node in enumerate(self.cloud.world().nodes):
            self._boot(node, f"ens{5 + index}", cloud.metadata_url(index))

    def _boot(self, node: WorldNode, device: str, metadata: str) -> None:
        name, interface = node.name, node.interfaces[0]
        self.network.add(name, (Device(device, IPv4Interface(f"{interface.address}/24"), interface.mac),))
        machine = Machine(name, self.folder / "logs", parent=self.vpc, disk=self.folder / name)
        self.boxes[name] = box = SystemdContainer(machine, self._tree(name))
        machine.boot()
        self.network.plug_in(machine)
        box.boot()
        box.path(ENVIRONMENT).write_text(
            f'AWS_ENDPOINT_URL="{cloud.URL}"\nAWS_EC2_METADATA_SERVICE_ENDPOINT={metadata}\n'
            "AWS_CONFIG_FILE=/dev/null\nAWS_SHARED_CREDENTIALS_FILE=/run/credentials.ini\n"
        )

    def _call(self, service: Any, method: str, **parameters: Any) -> Any:
        with closing(self._session.client(service, endpoint_url=cloud.URL, **self._keys)) as client:
            return in_namespace(self.vpc.processes()[0], lambda: getattr(client, method)(**parameters))

    def set_up(self, *options: str) -> None:
        """Run `kage aws setup` with the permissions that the manual lists, and start everything."""
        env = {"AWS_ENDPOINT_URL": cloud.URL, "AWS_REGION": REGION, **self.cloud.administrator()}
        command = f"aws setup shop --nodes 10.0.3.4,10.0.6.4 --vip {VIP} --yes"
        print(self.vpc.run(str(KAGE), *command.split(), *options, env=env, timeout_s=TIMEOUT_S))
        for name in self.boxes:
            self._start_agent(name)
        self.boxes["db-01"].run("systemctl", "enable", "--now", "app.service")
        wait_until(lambda: '"alive"' in self.kage("nodes --json"), TIMEOUT_S, "the nodes are up", 1.0)

    def kage(self, *arguments: str, code: int | None = 0) -> str:
        """Run `kage` on db-01 without inherited variables, as sudo does, and return all of its output."""
        command = f'env -i PATH="$PATH" LANG=C.UTF-8 kage {" ".join(arguments)} 2>&1; echo $?'
        text, _, actual = self.boxes["db-01"].run("sh", "-c", command).rpartition("\n")
        print(f"$ kage {' '.join(arguments)}\n{text}")
        assert code in {None, int(actual)}, text
        return text

    def assert_served_by(self, node: str) -> None:
        """Assert that every entry point leads only to `node`, and that the service answers there."""
        assert self.entries.destinations() == [str(ADDRESSES[node])] * 3
        assert "it serves" in self.vpc.run("sh", "-c", f"{CURL} http://{ADDRESSES[node]}:{PORT}/")

    def diagnose(self) -> dict[str, str]:
        """Return the outcomes of `kage doctor` other than ok, except for those that the lab causes."""
        rows = json.loads(self.kage("doctor --json", code=None))["rows"]
        # The nodes are containers on this host. The fake AWS is in no subnet, and has no DHCP options.
        inherited = {"clock", "metadata", "zone-host-resolvers"}
        inherited |= {"zone-votes", "zone-aws-access", "zone-dhcp-resolvers"}
        return {
            row["check"]: row["outcome"]
            for row in rows
            if row["outcome"] != "ok" and row["check"] not in inherited
        }


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Instances]:
    require(SYSTEMD)
    instances = Instances(tmp_path_factory.mktemp("outside"))
    try:
        instances.launch()
        yield instances
    finally:
        instances.stop()


def test_entry_points_follow_a_switchover_and_stay_after_unprotect(site: Instances) -> None:
    site.set_up(*site.entries.options)
    assert "db-02 is ready" in site.kage(PROTECT, *site.entries.options)
    site.assert_served_by("db-01")
    site.kage("switchover app")
    site.assert_served_by("db-02")
    assert "stays registered" in site.kage("unprotect app --keep-address --yes")
    site.assert_served_by("db-02")
    assert VIP in site.boxes["db-02"].run("ip", "address", "show", "dev", "ens6")
    assert site.cloud.denied_calls() == []


@pytest.mark.long
def test_serving_entry_points_survive_refusals_and_rollbacks(site: Instances) -> None:
    options = site.entries.options
    site.entries.point_at("db-02")  # The standby stays registered, so the group needs a change.
    site.entries.point_at("db-01")
    before = site.entries.destinations()
    site.set_up()
    pid = site.boxes["db-01"].unit_property("app.service", "MainPID")
    for option in options:
        assert "repeat `kage aws setup` with" in site.kage(PROTECT, option, code=1)
    site.set_up(*options)
    writes = ("ec2:AssociateAddress", "route53:POST *", "*:DeregisterTargets")
    for option, operation in zip(options, writes, strict=True):
        site.cloud.set_faults(Rule(operation=operation, fault="error", status=403, code="AccessDenied"))
        assert "nothing was changed" in site.kage(PROTECT, option, code=1)
    assert hierarchies(site) == {}

    for option, body in ((options[1], "CREATE"), (options[2], "Action=RegisterTargets")):
        site.cloud.set_faults(Rule(body=body, fault="error", status=403, code="AccessDenied"))
        assert option.replace("=", " ") in site.kage(PROTECT, option, code=1).partition("To resume")[2]
        assert set(hierarchies(site)["app"]["resource"]) == {"app-service", "app-ip", "app-route"}
        assert site.entries.destinations() == before
    site.cloud.set_faults()
    site.kage(PROTECT, *options)
    assert "Nothing needs to be changed" in site.kage(PROTECT, *options)
    site.kage("unprotect app --yes")
    site.kage(PROTECT, "--no-vip", *options)
    site.assert_served_by("db-01")
    assert site.boxes["db-01"].unit_property("app.service", "MainPID") == pid
    site.kage("switchover app")
    site.assert_served_by("db-02")


@pytest.mark.long
def test_doctor_has_only_advice_for_a_new_cluster_and_names_other_credentials(site: Instances) -> None:
    site.set_up()
    site.kage(PROTECT)
    assert site.diagnose() == {"metadata-users": "warning"}
    box = site.boxes["db-01"]
    box.path("/run/credentials.ini").write_text("[default]\naws_access_key_id=old\naws_secret_access_key=x\n")
    box.run("sh", "-c", f"echo export A=1 >>{ENVIRONMENT}; systemctl enable kagemusha-metadata")
    expected = {"credentials": "warning", "environment-file": "warning", "metadata-users": "problem"}
    assert site.diagnose().items() >= expected.items()
    assert "come from /run/credentials.ini, not from the instance role" in site.kage("check", code=1)
