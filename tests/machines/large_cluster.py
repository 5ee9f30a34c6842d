"""A large cluster on two networks: two database nodes, two load balancers, and the workers of a pool.

The agents, load balancers and web servers are real; the database is a sleeping process. The four database and
load balancer nodes are the voters, so the cluster needs no AWS arbiter.
"""

import sys

from agent.api.errors import ApiError
from tests.machines.plain import PlainCluster
from tests.machines.settings import Settings

VOTERS = ("db-01", "db-02", "lb-01", "lb-02")
PORT = 8080
# The load balancers' virtual address, and the VPC's address on the same subnet.
ADDRESS, CLIENT = "10.0.1.200", "10.0.1.1"
SCRIPT = """#!/bin/sh
pid=$(cat /run/app.pid 2>/dev/null)
case $KAGE_ACTION in
restore) kill -0 "$pid" 2>/dev/null && exit
    setsid {program} &
    echo $! >/run/app.pid ;;
remove) kill "$pid" 2>/dev/null
    rm -f /run/app.pid ;;
quick-check) kill -0 "$pid" ;;
esac
"""


class LargeCluster(PlainCluster):
    """A cluster of four voters and any number of pool workers. Enter it as a context manager, then call
    `start`.
    """

    def __init__(self, workers: int, spare: int = 0, preset: str = "balanced") -> None:
        """Configure `workers` worker nodes. All except `spare` of them run an instance of the pool."""
        self._instance_count, self._preset = workers - spare, preset
        self.workers = tuple(f"app-{number:02}" for number in range(1, workers + 1))
        super().__init__((*VOTERS, *self.workers))

    def _build(self) -> None:
        super()._build()
        self.vpc.run("ip", "address", "replace", f"{CLIENT}/24", "dev", "eth0")
        for name in self.nodes:
            script = self.directory / name / "app"
            script.write_text(SCRIPT.format(program=self._program(name)))
            script.chmod(0o755)

    def _program(self, name: str) -> str:
        """Return the command that simulates the node's application: a web server on workers, otherwise
        `sleep`.
        """
        if name in self.workers:
            return f"{sys.executable} -m tests.machines.member {name} {self._address('eth0', name)} {PORT}"
        return "sleep 1000000"

    def _settings(self) -> Settings:
        def run(what: str) -> Settings:
            scripts = {f"{what}.{action}": "/mnt/disk/app" for action in ("restore", "remove", "quick_check")}
            return {f"{what}.kit": "generic", f"{what}.id": "app", **scripts}

        return {
            "cluster.preset": self._preset,
            "cluster.workers": self.workers,
            "hierarchy.database.nodes": VOTERS[:2],
            **run("hierarchy.database.resource.db"),
            "hierarchy.web.nodes": VOTERS[2:],
            "hierarchy.web.resource.ip-web.kit": "ip",
            "hierarchy.web.resource.ip-web.address": f"{ADDRESS}/24",
            "hierarchy.web.resource.ip-web.device": "eth0",
            "hierarchy.web.resource.ip-web.depends_on": ("lb-web",),
            "hierarchy.web.resource.lb-web.kit": "haproxy",
            "hierarchy.web.resource.lb-web.listen": (f"{ADDRESS}:80",),
            "hierarchy.web.resource.lb-web.pool": "shop",
            "pool.shop.nodes": self.workers,
            "pool.shop.least": self._instance_count,
            "pool.shop.most": self._instance_count,
            "pool.shop.port": PORT,
            "pool.shop.check_path": "/health",
            "pool.shop.after": ("database",),
            **run("pool.shop.resource.shop-app"),
        }

    def _is_in_service(self) -> bool:
        try:
            phases = [hierarchy.nodes for hierarchy in self.api("db-01").status().hierarchies]
            states = [instance.state for pool in self.api("db-01").run_pools() for instance in pool.instances]
        except ApiError:
            return False
        owned = all("running" in {on.phase for on in nodes.values()} for nodes in phases)
        return owned and states.count("up") == self._instance_count
