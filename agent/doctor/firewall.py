"""Names the cluster's ports that firewalld or ufw blocks on this host, with the command that opens them.

The functions block.

Invariants:
- A port is reported as blocked only if no rule can admit it, and as open only if no rule can block it.
"""

import re
import socket
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address
from typing import NamedTuple

import psutil

from agent.config.model import Address, Config
from agent.config.ports import MIRRORS, NODE_TRAFFIC
from agent.config.toml.host_port import HostPort
from agent.core.ids import NodeId
from agent.doctor.contract import DoctorVerdict, FactUnavailableError, ok, problem, unknown, warning
from agent.doctor.firewall_rules import UFW, Firewall, find_active_firewalls
from agent.doctor.networks import required_flows
from recovery_kits.linux.ruleset import VIRTUAL_DEVICE, Packet, Trace, trace

_AGENT_TRAFFIC = [row for row in NODE_TRAFFIC if row.is_agent]
_ZONE_CHAIN = re.compile(r"(?:filter_)?IN_(?!policy_)(.+)")
# Since firewalld 2.5, a packet reaches the chain of its zone through one with the suffix _to_HOST.
_ZONE_SUFFIXES = ("pre", "log", "deny", "allow", "post", "to_HOST")
_DENYING_CHAIN = re.compile(r".*(_pre|_deny|-user-input|-user-output)")  # It precedes an added port's rule.
# The rules that the command `ufw` adds precede these chains, and the policy.
_UFW_CHAIN = re.compile(r"(ufw6?-(user|after|reject|skip-to-policy)-\w+)?")
_POLICY_CHAIN = re.compile(r"(?:filter_)?(?:IN|OUT)_policy_(.+?)(?:_(?:pre|log|deny|allow|post))?")


class Need(NamedTuple):
    """A port that this host's firewall must not block."""

    purpose: str
    protocol: str
    ports: range  # Only the first one is traced.
    local: Address | None = None  # Without it, any address of this host will do.
    remote: Address | None = None  # Without it, a rule for some senders is enough.
    is_outgoing: bool = False
    is_required: bool = True  # Whether the cluster fails without the port.

    def describe(self) -> str:
        """Return a text such as "TCP port 7400 (messages)"."""
        direction = "outgoing " if self.is_outgoing else ""
        number = "ports" if len(self.ports) > 1 else "port"
        return f"{direction}{self.protocol.upper()} {number} {self.format_ports('-')} ({self.purpose})"

    def format_ports(self, separator: str) -> str:
        """Return the port, or the first and the last one of a range."""
        return separator.join(map(str, sorted({self.ports[0], self.ports[-1]})))


def list_needs(config: Config, node: NodeId, *, is_new: bool = False) -> Iterator[Need]:
    """Yield the ports of a configuration. A new cluster also gets those that its first mirrors would use."""
    for flow in required_flows(config):
        if node in {flow.sender, flow.receiver}:
            is_outgoing = flow.sender == node
            local, remote = (flow.source, flow.target) if is_outgoing else (flow.target, flow.source)
            yield Need(
                flow.purpose, flow.protocol, range(flow.port, flow.port + 1), local, remote, is_outgoing
            )
    data_nodes = set(config.cluster.nodes).difference(config.cluster.witnesses)
    plans_mirrors = is_new and node in data_nodes and not config.mirror_ports()
    for path in (path for path in config.paths if node in path.addresses):
        local = path.addresses[node]
        guests = [addresses[path.name] for addresses in config.guests.values() if path.name in addresses]
        peers = [path.addresses[peer] for peer in sorted((data_nodes - {node}) & path.addresses.keys())]
        for is_outgoing in (False, True):
            for row in _AGENT_TRAFFIC:
                for guest in guests:
                    yield Need(row.purpose, row.protocol, row.ports(path.port), local, guest, is_outgoing)
            for peer in peers if plans_mirrors else ():
                yield Need(
                    "future mirrors", "tcp", MIRRORS.ports(), local, peer, is_outgoing, is_required=False
                )
    if config.console is not None and node in config.cluster.nodes:
        port = config.console.table.port
        yield Need("web console", "tcp", range(port, port + 1), is_required=False)


def list_join_needs(port: int) -> list[Need]:
    """Return the ports of a host that waits for an inviting node, whose address it does not know yet."""
    return [Need(row.purpose, row.protocol, row.ports(port)) for row in _AGENT_TRAFFIC]


def check_firewalls(needs: Iterable[Need]) -> list[DoctorVerdict]:
    """Return the verdicts on each active firewall, which are none on a host without one."""
    firewalls = list(find_active_firewalls())
    wanted = list(needs) if firewalls else []
    verdicts = list[DoctorVerdict]()
    for firewall in firewalls:
        try:
            verdicts += _check_firewall(firewall, wanted)
        except FactUnavailableError as error:
            text = f"cannot determine whether {firewall.name} blocks the cluster's ports: {error.reason}"
            verdicts.append(unknown(text, error.remedy))
    return verdicts


def _check_firewall(firewall: Firewall, needs: Sequence[Need]) -> list[DoctorVerdict]:
    devices = _list_devices()
    blocked = list[tuple[Need, list[Trace]]]()
    doubtful = list[tuple[Need, list[Trace]]]()
    for need in needs:
        routes = [_trace_packet(firewall, packet) for packet in _list_packets(need, devices)]
        drops = [fate for route in routes for fate in route if fate.dropped_in]
        if drops and all(any(not fate.may_pass for fate in route) for route in routes):
            blocked.append((need, drops))
        elif drops and need.remote and need.is_required:
            doubtful.append((need, drops))
    verdicts = list[DoctorVerdict]()
    for verdict, text, found in (
        (problem, "{} blocks {}", [entry for entry in blocked if entry[0].is_required]),
        (warning, "{} blocks {}", [entry for entry in blocked if not entry[0].is_required]),
        (unknown, "cannot determine whether {} blocks {}, because a rule has an unusual condition", doubtful),
    ):
        if found:
            ports = ", ".join(dict.fromkeys(need.describe() for need, _ in found))
            remedy = _describe_remedy(firewall, found)
            condition = "if the nodes cannot connect, " if verdict is unknown else ""
            verdicts.append(verdict(text.format(firewall.name, ports), condition + remedy))
    return verdicts or [ok(f"{firewall.name} allows the cluster's ports")]


def _list_devices() -> dict[Address, str]:
    return {
        ip_address(entry.address.partition("%")[0]): device.partition(":")[
            0
        ]  # A label has the form "eth0:1".
        for device, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family in {socket.AF_INET, socket.AF_INET6}
    }


def _list_packets(need: Need, devices: dict[Address, str]) -> Iterator[Packet]:
    """Yield a packet for each address of this host that may be used."""
    reachable = [
        address
        for address, device in devices.items()
        if not (address.is_link_local or VIRTUAL_DEVICE.fullmatch(device))
    ]
    for local in [need.local] if need.local else reachable:
        source, target = str(need.remote or ""), str(local)
        if need.is_outgoing:
            source, target = target, source
        yield Packet(
            "output" if need.is_outgoing else "input",
            "",
            need.protocol,
            HostPort(target, need.ports[0]),
            source=source,
            device=devices.get(local, ""),
            is_ipv6=local.version == 6,
        )


def _trace_packet(firewall: Firewall, packet: Packet) -> list[Trace]:
    return [fate for chains in firewall.read_tables(is_ipv6=packet.is_ipv6) for fate in trace(packet, chains)]


def _describe_remedy(firewall: Firewall, found: Iterable[tuple[Need, list[Trace]]]) -> str:
    """Return the step that opens the ports now and after a reboot."""
    commands = list[str]()
    options = dict[str, list[str]]()  # by zone
    obstacles = list[str]()
    for need, fate in ((need, fate) for need, drops in found for fate in drops):
        is_denied = any(map(_DENYING_CHAIN.fullmatch, fate.dropped_in))
        zones = _find_zones(fate.visited)
        if firewall.name == UFW:
            others = [chain for chain in fate.dropped_in if not _UFW_CHAIN.fullmatch(chain)]
            obstacles += [f"the iptables chain {chain} (see /etc/ufw/before*.rules)" for chain in others]
            if others != fate.dropped_in:
                commands.append(_format_ufw_command(need, is_denied=is_denied))
        elif policies := [match[1] for match in map(_POLICY_CHAIN.fullmatch, fate.dropped_in) if match]:
            obstacles += [f"the policy {name}" for name in policies]
        elif not zones:
            obstacles += [
                f"the chain {chain or fate.chain}, which belongs to no zone" for chain in fate.dropped_in
            ]
        else:
            for zone in zones:
                options.setdefault(zone, []).append(_format_firewalld_option(need, is_denied=is_denied))
    for zone, words in options.items():
        # A reload would discard the rules that are not permanent.
        arguments = f"--zone={zone} {' '.join(dict.fromkeys(words))}"
        commands += [f"firewall-cmd {arguments}", f"firewall-cmd --permanent {arguments}"]
    steps = [f"allow the traffic in {obstacle}" for obstacle in dict.fromkeys(obstacles)]
    if commands:
        steps.append(f"run `{' && '.join(f'sudo {command}' for command in dict.fromkeys(commands))}`")
    return ", and ".join(steps)


def _find_zones(chains: Iterable[str]) -> list[str]:
    """Return the zones that a packet has visited. The name of a zone may itself have a chain's suffix."""
    names = [match[1] for match in map(_ZONE_CHAIN.fullmatch, chains) if match]
    derived = {f"{name}_{suffix}" for name in names for suffix in _ZONE_SUFFIXES}
    return [name for name in names if name not in derived]


def _format_ufw_command(need: Need, *, is_denied: bool) -> str:
    allow = "allow out" if need.is_outgoing else "allow"
    source, target = (need.local, need.remote) if need.is_outgoing else (need.remote, need.local)
    ports = need.format_ports(":")
    if not is_denied:
        return f"ufw {allow} {ports}/{need.protocol}"
    if source is None:  # ufw prepends no rule whose conditions equal those of another one.
        return f"ufw prepend {allow} from any port 1:65535 to any port {ports} proto {need.protocol}"
    return f"ufw prepend {allow} from {source} to {target} port {ports} proto {need.protocol}"


def _format_firewalld_option(need: Need, *, is_denied: bool) -> str:
    ports = need.format_ports("-")
    if not is_denied:
        return f"--add-port={ports}/{need.protocol}"
    source = f" family=ipv{need.remote.version} source address={need.remote}" if need.remote else ""
    return f"--add-rich-rule='rule priority=-32768{source} port port={ports} protocol={need.protocol} accept'"
