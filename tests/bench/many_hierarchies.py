"""Measure a boot, a power cut and a `kage leave` with up to 100 hierarchies, and Pacemaker's power cut.

The clusters use the default quorum and timing. Each hierarchy is a chain of five resources, and all of them
prefer the same node. Both cluster managers run the same script, whose marker files show what is in service.
"""

import os
import shutil
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median

from agent.api.errors import ApiError
from tests.bench import arbiter_table
from tests.bench.figures import Figure
from tests.bench.other_managers import PRIVATE_MOUNTS_SCRIPT
from tests.bench.scaling import CHECK_INTERVAL_S, TICKS_PER_S
from tests.machines.machine import PATH, wait_until
from tests.machines.plain import NETWORKS, START_TIMEOUT_S, PlainCluster
from tests.machines.reference import CONFIG, KAGE, RUNTIME
from tests.machines.settings import Settings
from tests.released.checkout import release_environment

COUNTS, CHAIN = (2, 20, 100), 5
LAYOUTS = {3: "3 nodes", 2: "2 nodes, arbiter"}
MAX_ELECTIONS, MAX_CPU_RATIO = 2, 1.5
SETTLE_S = 5
ARBITER_ADDRESS = f"{NETWORKS['eth0']}.1"
AWS_ENVIRONMENT = {
    "AWS_ENDPOINT_URL": f"http://{ARBITER_ADDRESS}:{arbiter_table.PORT}",
    "AWS_ACCESS_KEY_ID": "testing",
    "AWS_SECRET_ACCESS_KEY": "testing",
}
SCRIPT = """#!/bin/sh
marker=/run/up/$KAGE_ID$OCF_RESOURCE_INSTANCE
case ${KAGE_ACTION:-$1} in
restore|start) : >$marker ;;
remove|stop) exec rm -f $marker ;;
quick-check) [ -e $marker ] ;;
monitor) [ -e $marker ] || exit 7 ;;
meta-data) echo '<resource-agent name="application"><version>1.0</version><parameters/></resource-agent>' ;;
esac
"""
INSTALL_OCF_SCRIPT = """
mount -t tmpfs tmpfs /usr/lib/ocf/resource.d
install -D /mnt/disk/application /usr/lib/ocf/resource.d/bench/application
"""
COROSYNC = """
totem {{
    version: 2
    cluster_name: chains
}}
logging {{
    to_stderr: yes
    to_syslog: no
}}
quorum {{
    provider: corosync_votequorum
}}
nodelist {{
{nodes}}}
"""
# Pacemaker would throttle itself on the load of the host, which all nodes share.
CIB = """
<cib crm_feature_set="3.0.14" validate-with="pacemaker-3.0" epoch="1" num_updates="0" admin_epoch="1">
  <configuration>
    <crm_config><cluster_property_set id="options">
      <nvpair id="fencing" name="stonith-enabled" value="false"/>
      <nvpair id="deadtime" name="dc-deadtime" value="2s"/>
      <nvpair id="load" name="load-threshold" value="10000%"/>
      <nvpair id="backlog" name="cluster-ipc-limit" value="10000"/>
    </cluster_property_set></crm_config>
    <nodes/><resources>{groups}</resources><constraints>{locations}</constraints>
  </configuration>
  <status/>
</cib>
"""


class Chains(PlainCluster):
    """A Kagemusha cluster with `count` chains of resources. Two nodes get an arbiter."""

    def __init__(self, nodes: int, count: int, release: str | None = None, preset: str = "balanced") -> None:
        super().__init__(tuple(f"n{number:02}" for number in range(nodes)))
        self.count = count
        self._preset = preset
        self._environment = AWS_ENVIRONMENT | (release_environment(release) if release else {})

    def _build(self) -> None:
        super()._build()
        if len(self.nodes) == 2:
            # A bridge would otherwise change its MAC address when the port of a node disappears.
            self.vpc.run("ip", "link", "set", "eth0", "address", "02:00:00:00:00:01")
            self.vpc.run("ip", "address", "add", f"{ARBITER_ADDRESS}/24", "dev", "eth0")
            server = self.vpc.spawn(
                sys.executable, "-m", arbiter_table.__name__, ARBITER_ADDRESS, log="table"
            )
            wait_until(lambda: "listening" in server.log.read_text(), 60, "the arbiter listens")

    def _plug_in(self, name: str) -> None:
        super()._plug_in(name)
        self.machines[name].path("/run/up").mkdir()
        script = self.directory / name / "application"
        script.write_text(SCRIPT)
        script.chmod(0o755)

    def _settings(self) -> Settings:
        settings: dict[str, object] = {"cluster.preset": self._preset}
        if len(self.nodes) == 2:
            settings |= {"aws.region": "us-east-1", "arbiter.kind": "dynamodb", "arbiter.table": "votes"}
        scripts = dict.fromkeys(("restore", "remove", "quick_check"), "/mnt/disk/application")
        for name in (f"h{number}" for number in range(self.count)):
            settings[f"hierarchy.{name}.nodes"] = self.nodes
            for link in range(CHAIN):
                tag, below = f"{name}r{link}", (f"{name}r{link - 1}",) if link else ()
                keys = {"kit": "generic", "id": tag, "depends_on": below, **scripts}
                settings |= {f"hierarchy.{name}.resource.{tag}.{key}": value for key, value in keys.items()}
        return settings

    def _is_in_service(self) -> bool:
        return sum(map(self.running, self.nodes)) == self.count * CHAIN

    def running(self, node: str) -> int:
        """Return the number of resources that run on a node."""
        machine = self.machines[node]
        return sum(1 for _ in machine.path("/run/up").iterdir()) if machine.on else 0

    @property
    def owner(self) -> str:
        """Return the node that runs the most resources."""
        return max(self.nodes, key=self.running)

    def start_daemons(self, *nodes: str) -> None:
        """Start the cluster manager on the nodes."""
        for node in nodes:
            self.agents[node].start(**self._environment)

    def power_on(self, node: str) -> None:
        """Boot a node after a power cut."""
        wait_until(lambda: f"{node}.0" not in self.vpc.run("ip", "link"), 60, "the old links are gone", 0.2)
        self.machines[node].boot()
        self._plug_in(node)
        self.start_daemons(node)

    def leave(self, node: str) -> None:
        """Run `kage leave` on a node."""
        self.machines[node].run(KAGE, "--config", CONFIG, "--socket", f"{RUNTIME}/agent.sock", "leave")

    def time_until_in_service(self, action: Callable[[], None], *, survivors: int) -> float:
        """Run `action`, and return the seconds until all resources run. Fail if a node self-fences."""

        def is_done() -> bool:
            assert sum(machine.on for machine in self.machines.values()) == survivors, "a node self-fenced"
            return self._is_in_service()

        started_at = time.monotonic()
        action()
        wait_until(is_done, START_TIMEOUT_S, "all resources are in service")
        return time.monotonic() - started_at

    def settle(self) -> None:
        """Wait until every node can take over every hierarchy."""
        wait_until(self._is_ready, START_TIMEOUT_S, "the standbys are ready", 1)
        time.sleep(SETTLE_S)

    def _is_ready(self) -> bool:
        try:
            hierarchies = self.api(self.owner).status().hierarchies
        except ApiError:
            return False
        return all(node.eligible for hierarchy in hierarchies for node in hierarchy.nodes.values())

    def time_readiness(self) -> float:
        """Return the seconds that `kage ready` takes on the owner. Fail unless every standby is ready."""
        started_at = time.monotonic()
        command = (KAGE, "--config", CONFIG, "--socket", f"{RUNTIME}/agent.sock", "ready")
        output = self.machines[self.owner].run(*command, timeout_s=START_TIMEOUT_S)
        assert "cannot search for further" not in output, output
        return time.monotonic() - started_at

    def elections(self) -> int:
        """Return the number of campaigns that the agents have logged."""
        return sum(log.read_text().count("ownership-sought") for log in self.logs.glob("*.agent.log"))

    def idle_usage(self) -> tuple[float, float]:
        """Return the percentage of a core that the owner's agent uses in one check interval, and its MB."""
        before_s, _ = self.usage(self.owner)
        time.sleep(CHECK_INTERVAL_S)
        after_s, memory_mb = self.usage(self.owner)
        return 100 * (after_s - before_s) / CHECK_INTERVAL_S, memory_mb

    def usage(self, *nodes: str) -> tuple[float, float]:
        """Return the CPU seconds and the resident MB of the nodes' agents, without their scripts."""
        files = [self.machines[node].path(f"/proc/{self.agents[node].pid()}/stat") for node in nodes]
        rows = [file.read_text().rpartition(")")[2].split() for file in files]
        ticks, pages = sum(int(row[11]) + int(row[12]) for row in rows), sum(int(row[21]) for row in rows)
        return ticks / TICKS_PER_S, pages * os.sysconf("SC_PAGE_SIZE") / 2**20


class PacemakerChains(Chains):
    """A Corosync and Pacemaker cluster with a group for each chain and without fencing."""

    def start_daemons(self, *nodes: str) -> None:
        """Start Corosync and then Pacemaker on the nodes."""
        members = "".join(
            f"node {{\nname: {node}\nnodeid: {number}\nring0_addr: {self._address('eth0', node)}\n"
            f"ring1_addr: {self._address('eth1', node)}\n}}\n"
            for number, node in enumerate(self.nodes, 1)
        )
        for node in nodes:
            (self.directory / node / "corosync.conf").write_text(COROSYNC.format(nodes=members))
            (self.directory / node / "cib.xml").write_text(self._cib())
            self.machines[node].run("sh", "-ec", PRIVATE_MOUNTS_SCRIPT + INSTALL_OCF_SCRIPT)
            self.machines[node].spawn("corosync", "-f", log=f"{node}.corosync.log")
        environment = {"PCMK_logfacility": "none", "PCMK_ipc_buffer": str(4 << 20)}
        for node in nodes:
            wait_until(partial(self._has_quorum, node), 60, f"{node} has quorum", 0.2)
            self.machines[node].spawn("pacemakerd", log=f"{node}.pacemaker.log", env=environment)

    def _has_quorum(self, node: str) -> bool:
        return "Yes" in self.machines[node].run("corosync-quorumtool", "-s", check=False)

    def _cib(self) -> str:
        groups = locations = ""
        for name in (f"h{number}" for number in range(self.count)):
            primitives = "".join(
                f'<primitive id="{name}r{link}" class="ocf" provider="bench" type="application"><operations>'
                f'<op id="{name}m{link}" name="monitor" interval="{CHECK_INTERVAL_S}s" timeout="20s"/>'
                "</operations></primitive>"
                for link in range(CHAIN)
            )
            groups += f'<group id="{name}">{primitives}</group>'
            locations += f'<rsc_location id="{name}l" rsc="{name}" node="{self.nodes[0]}" score="100"/>'
        return CIB.format(groups=groups, locations=locations)

    def _is_ready(self) -> bool:
        state = self.machines[self.owner].run("sh", "-c", "crmadmin -S $(crmadmin -D -q)", check=False)
        return "S_IDLE" in state and self.running(self.owner) == self.count * CHAIN


def figures(times: int) -> Iterator[Figure]:
    """Measure each layout and number of hierarchies with `times` power cuts."""
    for nodes, layout in LAYOUTS.items():
        cpu_ms = dict[int, float]()
        for count in COUNTS:
            with Chains(nodes, count) as cluster:
                results = measure(cluster, times)
            cpu_ms[count] = median(results["power cut, CPU", "ms each"])
            for (label, unit), values in results.items():
                budget = MAX_ELECTIONS if label.endswith("elections") else None
                yield Figure(f"{layout}, {count} hierarchies: {label}", unit, tuple(values), budget)
        yield Figure(
            f"{layout}: CPU each, 100 against 20", "of it", (cpu_ms[100] / cpu_ms[20],), MAX_CPU_RATIO
        )


def measure(cluster: Chains, times: int) -> dict[tuple[str, str], list[float]]:
    """Boot a cluster, cut the power of its owner `times` times, and then let the owner leave."""
    results, size = defaultdict[tuple[str, str], list[float]](list), len(cluster.nodes)

    def record(label: str, action: Callable[[], None], survivors: int) -> None:
        before = cluster.elections()
        results[label, "s"].append(cluster.time_until_in_service(action, survivors=survivors))
        results[f"{label}, elections", "each"].append((cluster.elections() - before) / cluster.count)

    record("boot", partial(cluster.start_daemons, *cluster.nodes), size)
    cluster.settle()
    cpu_percent, memory_mb = cluster.idle_usage()
    results["idle owner, CPU", "% of a core"].append(cpu_percent)
    results["idle owner, memory", "MB"].append(memory_mb)
    results["kage ready", "s"].append(cluster.time_readiness())
    for _ in range(times):
        owner = cluster.owner
        others = [node for node in cluster.nodes if node != owner]
        before_s, _ = cluster.usage(*others)
        record("power cut", cluster.machines[owner].power_off, size - 1)
        used_s = cluster.usage(*others)[0] - before_s
        results["power cut, CPU", "ms each"].append(1_000 * used_s / cluster.count)
        cluster.power_on(owner)
        cluster.settle()
    owner = cluster.owner
    record("leave", partial(cluster.leave, owner), size)
    # With an arbiter, the new owner must now move all its leases from its peer's vote to the arbiter's.
    cluster.machines[owner].power_off()
    cluster.time_until_in_service(partial(time.sleep, SETTLE_S), survivors=size - 1)
    return results


def pacemaker(counts: tuple[int, ...] = (2, 20)) -> Iterator[Figure]:
    """Measure one power cut of Pacemaker on three nodes for each number of groups."""
    if os.geteuid() != 0 or shutil.which("pacemakerd", path=PATH) is None:
        print("Pacemaker: skipped; it requires root and pacemakerd. Run `make setup-bench` as root.")
        return
    for count in counts:
        with PacemakerChains(3, count) as cluster:
            boot_s = cluster.time_until_in_service(
                partial(cluster.start_daemons, *cluster.nodes), survivors=3
            )
            yield Figure(f"Pacemaker, 3 nodes, {count} groups: boot", "s", (boot_s,))
            cluster.settle()
            took_s = cluster.time_until_in_service(cluster.machines[cluster.owner].power_off, survivors=2)
            yield Figure(f"Pacemaker, 3 nodes, {count} groups: power cut", "s", (took_s,))
