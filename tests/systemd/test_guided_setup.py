"""Tests `kage init` and `kage join` on hosts with systemd that have `kage` but no units, as after pip."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from tests.machines.machine import wait_until
from tests.machines.reference import KAGE
from tests.support.capabilities import SYSTEMD, needs
from tests.support.reset_guard import PROGRAM
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer
from tests.systemd.unit_cluster import Cluster

pytestmark = needs(SYSTEMD)

CONFIG = "/etc/kagemusha/cluster.toml"
# No metadata service listens on the container's own loopback interface, so the hosts are not on AWS.
ENVIRONMENT = {"AWS_EC2_METADATA_SERVICE_ENDPOINT": "http://127.0.0.1:9"}
INIT = "init shop --peer 10.0.2.4 --witness 10.0.3.4 --vip 10.1.0.10"
# Every start of an agent first gives the generated file a harmless self-fence command, and passes the guard.
GUARD = f"""#!/bin/sh -e
grep -q '^.self_fence' {CONFIG} || printf '[self_fence]\\ncommand = ["/bin/false"]\\n' >>{CONFIG}
exec {" ".join(PROGRAM)} {CONFIG}
"""
DROP_INS = {
    "kagemusha.service": "[Service]\nExecStartPre=/usr/local/lib/guard\n",
    "kagemusha-softdog.service": "[Service]\nExecStart=\nExecStart=/bin/false\n",  # No module is loaded.
}
ADDRESS = """
[hierarchy.app]
nodes = ["db-02", "db-01"]
[hierarchy.app.resource.address]
kit = "ip"
address = "10.1.0.10/32"
device = "eth0"
"""


class BareHosts(Cluster):
    """Three booted hosts without units, configuration or key."""

    def _tree(self, name: str) -> Path:
        tree = self.folder / f"{name}.tree"
        files = {f"etc/systemd/system/{unit}.d/test.conf": text for unit, text in DROP_INS.items()}
        for path, text in {**files, "usr/local/lib/guard": GUARD, "etc/hostname": name}.items():
            (tree / path).parent.mkdir(parents=True, exist_ok=True)
            (tree / path).write_text(text)
        (tree / "usr/local/lib/guard").chmod(0o755)
        return tree

    def _start_agent(self, name: str) -> None:
        """Leave the start of the agent to the test."""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[dict[str, SystemdContainer]]:
    cluster = BareHosts(tmp_path, nodes=("db-01", "db-02", "witness"))
    try:
        cluster.start()
        yield cluster.boxes
    finally:
        cluster.stop()


def kage(host: SystemdContainer, arguments: str, typed: str = "", code: int = 0) -> str:
    """Run `kage` with the text `typed` as its input, assert its exit code, and return all its output."""
    script = f'printf %s "$0" | {KAGE} {arguments} 2>&1; echo "exit $?"'
    output = host.run("sh", "-c", script, typed, env=ENVIRONMENT)
    assert output.endswith(f"exit {code}"), output
    return output


def alive_nodes(host: SystemdContainer) -> set[str]:
    try:
        status = AgentClient(host.path("/run/kagemusha/agent.sock"), 5.0).status()
    except ApiError:
        return set()
    return {node.name for node in status.nodes if node.standing in {"self", "alive"}}


@pytest.mark.long
def test_init_and_join_start_a_cluster_that_runs_a_hierarchy(hosts: dict[str, SystemdContainer]) -> None:
    first, second, witness = hosts.values()
    assert "--no-watchdog" in kage(first, INIT, "y\n", code=1), "softdog cannot be loaded"
    assert not first.path(CONFIG).exists()
    assert first.unit_property("kagemusha-softdog", "UnitFileState") == "disabled"
    kage(first, f"{INIT.replace('10.0.2.4', '10.0.2.44')} --no-watchdog --yes")
    redone = kage(first, f"{INIT} --no-watchdog", "y\n")
    assert "earlier set-up of the cluster shop, discarded" in redone
    (invitation,) = re.findall(r"Invitation: (.*)", redone)
    assert KAGE in first.unit_property("kagemusha", "ExecStart")

    kage(second, "join --dry-run", f"{invitation}\n")
    assert not second.path(CONFIG).exists()
    assert first.path("/var/lib/kagemusha/unshared-key").read_text(), "the key has not left the first host"
    assert "ip-10-0-2-4" in first.path(CONFIG).read_text()
    assert "db-02" in kage(second, "join", f"{invitation}\nn\n", code=1)
    wait_until(lambda: "db-02" not in first.path(CONFIG).read_text(), TIMEOUT_S, "the name is restored", 0.2)
    kage(second, "join", f"{invitation}\ny\n")
    assert 'vip = "10.1.0.10"' in second.path(CONFIG).read_text()
    assert "Nothing needs to be changed" in kage(second, "join", f"{invitation}\n")
    assert invitation in kage(first, f"{INIT} --no-watchdog")
    assert "another node has joined" in kage(first, f"{INIT} --port 7401 --yes", code=1)

    witness.run("sh", "-ec", f"mkdir -p /etc/kagemusha; {KAGE} keygen")
    assert "belongs to a different cluster" in kage(witness, "join --yes", f"{invitation}\n", code=1)
    witness.path("/etc/kagemusha/cluster.key").unlink()
    first.path("/run/kagemusha/invitation").unlink()  # This is what a reboot does.
    (renewed,) = re.findall(r"Invitation: (.*)", kage(first, f"{INIT} --yes"))
    assert renewed != invitation
    assert "already runs an agent" in kage(second, "join --yes", f"{renewed}\n", code=1)
    kage(witness, "join --yes", f"{renewed}\n")

    nodes = {"db-01", "db-02", "ip-10-0-3-4"}  # Only the first host that joins gives its name to its node.
    wait_until(lambda: all(alive_nodes(host) == nodes for host in hosts.values()), TIMEOUT_S, "all met", 0.2)
    wait_until(lambda: not first.path("/run/kagemusha/invitation").exists(), TIMEOUT_S, "it is used up", 0.2)
    assert {host.unit_property("kagemusha", "UnitFileState") for host in hosts.values()} == {"enabled"}
    first.path("/tmp/new.toml").write_text(first.path(CONFIG).read_text() + ADDRESS)
    kage(first, "config apply /tmp/new.toml")
    kage(first, "in-service app --node db-02")
    assert "10.1.0.10" in second.run("ip", "address")
    kage(first, "status")
    log = kage(first, "logs -n 1000")
    assert "agent-started" in log
    assert "store-failed" not in log
    assert json.loads(kage(first, f"{INIT} --json").splitlines()[1])["invitation"] is None
