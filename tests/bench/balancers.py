"""Two-node HAProxy clusters for the takeover benchmark, managed by either Kagemusha or keepalived."""

from tests.bench import other_managers, pairs
from tests.bench.pairs import ADDRESS, APPLICATION_PORT, CLIENT, DEVICE, ENGINE
from tests.machines.lab import VIRTUAL_ADDRESS

MEMBER_PORT = 3772
MEMBER = f"{CLIENT}:{MEMBER_PORT}"
START_MEMBER = f"{ENGINE} {MEMBER_PORT} /run/member.data /run/member"
CONFIGURATION = f"""
defaults
    mode tcp
    timeout connect 4s
    timeout client 60s
    timeout server 60s
frontend balancer
    bind {VIRTUAL_ADDRESS}:{APPLICATION_PORT} transparent
    default_backend members
backend members
    server member {MEMBER} check
"""
SCRIPT = """#!/bin/sh
alive() { read -r pid </run/haproxy.pid && kill -0 "$pid"; } 2>/dev/null
alive || { [ "$1" = start ] && haproxy -D -p /run/haproxy.pid -f /mnt/disk/haproxy.cfg; }
"""


class Kagemusha(pairs.Kagemusha):
    """A Kagemusha cluster that runs HAProxy with the `haproxy` kit, behind a virtual IP address."""

    def __init__(self, preset: str) -> None:
        address = {
            "kit": "ip",
            "address": ADDRESS,
            "device": DEVICE,
            "announce": True,
            "depends_on": ["balancer"],
        }
        balancer = {"kit": "haproxy", "listen": [f"{VIRTUAL_ADDRESS}:{APPLICATION_PORT}"], "pool": "members"}
        pool = {"members": [MEMBER], "protocol": "tcp"}
        super().__init__(preset, {"address": address, "balancer": balancer}, {"pool.members": pool})

    def _build(self) -> None:
        super()._build()
        self.vpc.run("sh", "-ec", START_MEMBER)


class Keepalived(other_managers.Keepalived):
    """A keepalived cluster in which HAProxy runs on both nodes and keepalived checks that it is running."""

    def _build(self) -> None:
        super()._build()
        self.vpc.run("sh", "-ec", START_MEMBER)

    def start_daemons(self, node: str) -> None:
        """Install HAProxy as the tracked application, then start it and keepalived on `node`."""
        self._write_file(node, "haproxy.cfg", CONFIGURATION, 0o644)
        self._write_file(node, "application", SCRIPT, 0o755)
        super().start_daemons(node)
