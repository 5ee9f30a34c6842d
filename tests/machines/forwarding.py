"""A cluster of load balancers with a client and three backends, each on its own simulated machine.

In the network model `lan`, all hosts share an Ethernet segment. In the model `vpc`, each host has its own
subnet behind its own stateful filter, and the virtual address is a route. The filter stands for a security
group that adopts a connection midstream, and drops every packet that does not fit a tracked connection.
"""

import itertools
from collections.abc import Callable, Sequence

from tests.machines.logs import tails
from tests.machines.machine import OPERATION_TIMEOUT_S, Machine, Process, wait_until
from tests.machines.persistent_clients import TCP_KINDS, PersistentClients, start_server
from tests.machines.plain import ENVIRONMENT, PlainCluster
from tests.machines.reference import CONFIG, KAGE, RUNTIME, agent_argv, false_on_api_error
from tests.machines.settings import Settings, overlay
from tests.machines.supervisor import ForkedAgent
from tests.support.reset_guard import PROGRAM

NODES = ("lb-1", "lb-2", "lb-3")
BACKENDS = ("app-1", "app-2", "app-3")
HIERARCHY, PORT = "web", 7000
RESOURCE = f"hierarchy.{HIERARCHY}.resource"
# The router executes the lines that it reads from a FIFO, which stands for the EC2 API.
_ROUTER = 'mkfifo "$0"; exec 3<>"$0"; while read -r route <&3; do ip route replace $route; done'


class ForwardingLab(PlainCluster):
    """The hierarchy `web` with the load balancer `lb`, the address `vip` and the TCP pool `app`."""

    def __init__(self, network: str, settings: Settings, nodes: tuple[str, ...] = NODES) -> None:
        super().__init__(nodes)
        self._is_routed, self.changes = network == "vpc", dict(settings)
        self.vip = "10.1.0.100" if self._is_routed else "10.9.0.100"
        self.client = Machine("client", self.logs, self.vpc)
        self.backends = {name: Machine(name, self.logs, self.vpc) for name in BACKENDS}
        self.hosts = {**self.machines, **self.backends, "client": self.client}
        self.servers = dict[str, Process]()
        self.sources = (self.address("client"), f"{self._subnet('client')}.99")
        self.agents = {
            name: ForkedAgent(machine, agent_argv(name), ENVIRONMENT, (*PROGRAM, CONFIG))
            for name, machine in self.machines.items()
        }
        self._first_ports = itertools.count(20_000, 500)
        self._routes = self.directory / "routes"

    def address(self, host: str) -> str:
        """Return a host's address in the network of the clients and backends."""
        return f"{self._subnet(host)}.{self._number(host)}"

    def start(self) -> None:
        """Start the agents, and wait until the first node is the owner and every other can take over."""
        for agent in self.agents.values():
            agent.start()
        self.wait_settled()
        if not self._is_owner(self.nodes[0]):
            self.switch_over(self.nodes[0])

    def connect_clients(self, kinds: Sequence[str] = TCP_KINDS, count: int = 300) -> PersistentClients:
        """Start clients of the virtual address, and wait until each has received a response."""
        clients = PersistentClients(
            self.client, (self.vip, PORT), self.sources, kinds, count, first_port=next(self._first_ports)
        )
        clients.wait_connected()
        return clients

    def cut_link(self, host: str) -> None:
        """Silently drop a host's traffic with the clients and backends. The second comm path stays up."""
        if self._is_routed:
            self.vpc.run("ip", "netns", "exec", host, "nft", "insert rule ip group check drop")
        else:
            self.vpc.run("ip", "link", "set", f"{host}.0", "nomaster")

    def ignore_sequence_numbers(self, host: str) -> None:
        """Make the filter in front of a host, if it has one, identify a connection only by its endpoints."""
        if self._is_routed:
            self.vpc.run(
                "ip", "netns", "exec", host, "sysctl", "-w", "net.netfilter.nf_conntrack_tcp_be_liberal=1"
            )

    def cut_power(self, host: str) -> None:
        """Power off a host. Its link is cut first, because its kernel would otherwise close the sockets."""
        self.cut_link(host)
        self.hosts[host].power_off()

    def kage(self, node: str, *arguments: str) -> str:
        """Run `kage` on a node, and return its output."""
        argv = (KAGE, "--socket", f"{RUNTIME}/agent.sock", *arguments)
        return self.machines[node].run(*argv, env={**ENVIRONMENT, "KAGE_CONFIG": CONFIG}, timeout_s=120)

    def apply(self, node: str, changes: Settings) -> None:
        """Change the configuration of the running cluster."""
        text = overlay((self.directory / node / "etc/cluster.toml").read_text(), changes)
        (self.directory / node / "new.toml").write_text(text)
        self.kage(node, "config", "apply", "/mnt/disk/new.toml")

    def switch_over(self, node: str) -> None:
        """Move the hierarchy to a node."""
        self.kage(node, "in-service", HIERARCHY, "--node", node)
        self.wait_owner(node)

    def wait_settled(self) -> None:
        """Wait until every node reports an owner, and that all other nodes can take over."""
        self.wait_until(self._is_in_service, "the cluster has settled")

    def wait_owner(self, *nodes: str) -> str:
        """Wait until the hierarchy is in service on one of `nodes`, and return that node."""
        self.wait_until(lambda: any(map(self._is_owner, nodes)), f"one of {nodes} is the owner")
        return next(filter(self._is_owner, nodes))

    def wait_until(self, condition: Callable[[], object], description: str) -> None:
        """Poll `condition` until it is true, treating API errors as false."""
        wait_until(false_on_api_error(condition), OPERATION_TIMEOUT_S, description, 0.2)

    def log_tails(self) -> str:
        """Return the last lines of all logs, for failure reports."""
        return tails(self.logs)

    def close(self) -> None:
        """Power off all machines, and delete the temporary directory."""
        for machine in self.hosts.values():
            machine.power_off()
        super().close()

    def _is_owner(self, node: str) -> bool:
        return self.api(node).status().hierarchies[0].nodes[node].phase == "running"

    def _is_in_service(self) -> bool:
        def is_settled(node: str) -> bool:
            views = self.api(node).status().hierarchies[0].nodes.values()
            standbys = [view for view in views if view.phase != "running"]
            return len(standbys) < len(views) and all(view.eligible for view in standbys)

        return bool(false_on_api_error(lambda: all(map(is_settled, self.nodes)))())

    def _settings(self) -> Settings:
        address = {"address": f"{self.vip}/32", "device": "eth0", "announce": not self._is_routed}
        route = {"id": "route", "restore": "/mnt/disk/route", "remove": "/bin/true", "depends_on": ["vip"]}
        return {
            f"hierarchy.{HIERARCHY}.nodes": self.nodes,
            f"{RESOURCE}.lb": {"kit": "haproxy", "listen": [f"{self.vip}:{PORT}"], "pool": "app"},
            f"{RESOURCE}.vip": {"kit": "ip", "depends_on": ["lb"], **address},
            f"{RESOURCE}.route": {"kit": "generic", **route} if self._is_routed else None,
            "pool.app.members": [f"{self.address(name)}:{PORT}" for name in BACKENDS],
            "pool.app.protocol": "tcp",
            "pool.app.check_interval": "1s",
            **self.changes,
        }

    def _build(self) -> None:
        super()._build()
        for machine in (*self.backends.values(), self.client):
            machine.boot()
            self._plug_in(machine.name)
        self.client.run("ip", "address", "add", f"{self.sources[1]}/24", "dev", "eth0")
        is_direct = self.changes.get("pool.app.forward") == "direct"
        for name, machine in self.backends.items():
            if is_direct:
                machine.run(
                    "sysctl", "-w", "net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.arp_announce=2"
                )
                machine.run("ip", "address", "add", f"{self.vip}/32", "dev", "lo")
            self.servers[name] = start_server(
                machine, name, self.vip if is_direct else self.address(name), PORT
            )
        if self._is_routed:
            self.vpc.spawn("sh", "-c", _ROUTER, str(self._routes), log="router.log")
            wait_until(self._routes.exists, OPERATION_TIMEOUT_S, "the router has started")
            for node in self.nodes:
                script = self.directory / node / "route"
                script.write_text(
                    f"#!/bin/sh\necho {self.vip} via 10.8.{self._number(node)}.2 >{self._routes}\n"
                )
                script.chmod(0o755)

    def _number(self, host: str) -> int:
        return 11 + list(self.hosts).index(host)

    def _subnet(self, host: str) -> str:
        return f"10.9.{self._number(host) if self._is_routed else 0}"

    def _address(self, device: str, name: str) -> str:
        return self.address(name) if device == "eth0" else super()._address(device, name)

    def _plug_in(self, name: str) -> None:
        machine, outside, inside = self.hosts[name], list[str](), list[str]()
        for device in ("eth0", "eth1") if name in self.nodes else ("eth0",):
            port, pid = f"{name}.{device[-1]}", machine.pid_in_outer()
            outside.append(f"link add {port} master {device} up type veth peer name {device} netns {pid}")
            inside += [f"address add {self._address(device, name)}/24 dev {device}", f"link set {device} up"]
        self.vpc.run("ip", "-batch", "-", stdin="\n".join(outside))
        if self._is_routed:
            self._add_filter(name)
            inside.append(f"route add default via {self._subnet(name)}.254")
        machine.run("ip", "-batch", "-", stdin="\n".join(inside))
        machine.run("sysctl", "-w", "net.ipv4.conf.all.rp_filter=1", "net.ipv4.ip_forward=0")

    def _add_filter(self, host: str) -> None:
        """Put a stateful filter between a host and the router. Nodes have no source/destination check."""
        subnet, link = self._subnet(host), f"10.8.{self._number(host)}"
        routing = (
            "sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0"
        )
        check = "" if host in self.nodes else f"ip saddr != {subnet}.0/24 ip daddr != {subnet}.0/24 drop;"
        chain = f"chain check {{ type filter hook forward priority 0; {check} ct state invalid drop; }}"
        script = f"""
            {routing}; ip netns add {host}; ip netns exec {host} {routing}
            ip link set {host}.0 netns {host}
            ip link add to-{host} up type veth peer name wan netns {host}
            ip address add {link}.1/30 dev to-{host}; ip route add {subnet}.0/24 via {link}.2
            ip netns exec {host} nft 'table ip group {{ {chain}; }}'
            ip -netns {host} -batch -
        """
        commands = f"""
            link set {host}.0 up
            link set wan up
            address add {subnet}.254/24 dev {host}.0
            address add {link}.2/30 dev wan
            route add default via {link}.1
            rule add iif wan to {self.vip} lookup 9
            route add default via {self.address(host)} table 9
        """
        self.vpc.run("sh", "-ec", script, stdin=commands)
