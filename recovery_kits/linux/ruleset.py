"""Predicts what a firewall does with the first packet of a connection, by evaluating nftables' listing.

Invariants:
- A condition that is not understood is followed both ways, so only a sole verdict is certain.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from functools import cache
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from agent.config.toml.host_port import HostPort

VIRTUAL_DEVICE = re.compile(r"lo|br-[0-9a-f]{12}|(?:docker|virbr|podman|kage).*")  # No client is behind it.
_TABLE = re.compile(r"^table (\S+ \S+) \{(.*?)^\}", re.MULTILINE | re.DOTALL)
_CHAIN = re.compile(r"^\tchain (\S+) \{(.*?)^\t\}", re.MULTILINE | re.DOTALL)
# The first packet is within any rate limit.
_NO_CONDITION = re.compile(
    r'\b(?:comment|prefix) ".*?"|\b(?:counter|log)\b|\blimit rate \d+/\w+(?: burst \d+ packets)?'
)
_INLINE_CHAIN = re.compile(r"\b(?:jump|goto) \{$.*?^\t\t\}", re.MULTILINE | re.DOTALL)
_SET_UPDATE = re.compile(r"\b(?:add @|update @|delete @|meter ).*?\}")  # Its key resembles a condition.
_VERDICT = re.compile(r"(.*?)\b(accept|drop|reject|return|jump|goto)(?:$| (\S*))")
_VERDICT_MAP = re.compile(r"(.*) vmap \{ (.*) \}")
_CONDITION = re.compile(
    r"\b(ct state|ct status|\w+ dport|meta l4proto|ip protocol|meta nfproto|ip6? [sd]addr|fib daddr type|"
    r"[io]if(?:name)?) (!= )?(\{.*?\}|[^\s.@&<>!]\S*)"
)
_TCP_FLAGS = re.compile(r"\btcp flags (?:(!= )?(\S+) / (\S+)|& \((.*?)\) (?:(!=) |== )?(\S+))")
_RETURN = ("return", "")

Chains = Mapping[str, str]  # the text of each chain of one table


class Packet(NamedTuple):
    """The first packet of a connection at one hook, and a rule that would accept it."""

    hook: str
    rule: str
    protocol: str
    destination: HostPort  # Its host is empty if it is unknown.
    state: str = "new"
    tunnel: str = ""  # The tunnel device that the packet passes.
    source: str = ""  # The sender's address, if it is known.
    device: str = ""  # The device on which the packet arrives or leaves, if it is known.
    is_ipv6: bool = False


class Trace(NamedTuple):
    """The possible fates of a packet in one base chain."""

    chain: str
    may_pass: bool
    dropped_in: list[str]  # The chains that may drop the packet. "" stands for the policy.
    visited: list[str]


def parse_tables(ruleset: str) -> dict[str, Chains]:
    """Return the chains of each table in a listing, by a name such as "inet filter"."""
    return {
        table: dict(_CHAIN.findall(_INLINE_CHAIN.sub("accept", text)))
        for table, text in _TABLE.findall(ruleset)
    }


def trace(packet: Packet, chains: Chains) -> Iterator[Trace]:
    """Yield the fates of a packet in each base chain of its hook."""
    for name, body in chains.items():
        if base := re.search(rf"type filter hook {packet.hook} .*policy (\w+)", body):
            yield _trace_from(packet, chains, name, policy=base[1])


def _trace_from(packet: Packet, chains: Chains, start: str, *, policy: str) -> Trace:
    visited = list[str]()

    @cache
    def walk(chain: str) -> frozenset[tuple[str, str]]:
        """Return the possible verdicts of a chain, each with the chain that gives it."""
        visited.append(chain)
        verdicts = set[tuple[str, str]]()
        for conditions, verdict, target in _parse_rules(chains[chain].splitlines()):
            if (matches := _matches(packet, conditions)) is False:
                continue
            results = {_RETURN if verdict == "return" else (verdict, chain)}
            if verdict in {"jump", "goto"} and target in chains:
                results = set(walk(target))
            continues = verdict == "jump" and _RETURN in results
            verdicts |= results - {_RETURN} if continues else results
            if matches and not continues:
                return frozenset(verdicts)
        return frozenset({*verdicts, _RETURN})

    verdicts = {(policy, "") if verdict == _RETURN else verdict for verdict in walk(start)}
    drops = {(verdict, chain) for verdict, chain in verdicts if verdict in {"drop", "reject"}}
    return Trace(start, verdicts != drops, sorted({chain for _, chain in drops}), visited)


def _parse_rules(lines: Iterable[str]) -> Iterator[tuple[str, ...]]:
    """Yield the conditions, the verdict and the target chain of each rule or entry of a verdict map."""
    for line in lines:
        rules = [_NO_CONDITION.sub("", line).strip()]
        if mapped := _VERDICT_MAP.match(rules[0]):
            rules = [f"{mapped[1]} {entry.replace(' : ', ' ')}" for entry in mapped[2].split(", ")]
        elif " vmap @" in line or rules[0].startswith("queue"):
            rules = ["unknown drop", "accept"]
        yield from (found.groups("") for rule in rules if (found := _VERDICT.match(rule)))


def _matches(packet: Packet, conditions: str) -> bool | None:
    """Return whether the packet meets all conditions of a rule, or None if that is unknown."""
    conditions = _SET_UPDATE.sub("unknown", conditions)
    other_protocol = "udp" if packet.protocol == "tcp" else "tcp"
    other_family = "ip" if packet.is_ipv6 else "ip6"
    foreign = rf"{other_family} \w+|(?:icmp|icmpv6|rt) type|{other_protocol} (?:[sd]port|flags)"
    if re.search(rf"(?:^| )(?:{foreign}) ", conditions):
        return False
    if flags := _TCP_FLAGS.search(conditions):
        expected = {"syn"} & set(re.findall(r"\w+", flags[3] or flags[4]))  # The packet has only this flag.
        is_equal = set(re.findall(r"\w+", flags[2] or flags[6])) - {"0x0"} == expected
        if is_equal == bool(flags[1] or flags[5]):
            return False
        conditions = conditions.replace(flags[0], "")
    if " . " in conditions:  # A concatenation.
        return None
    results: list[bool | None] = [None] if _CONDITION.sub("", conditions).strip() else []
    for selector, negation, values in _CONDITION.findall(conditions):
        found = {_has_value(packet, selector, value) for value in re.findall(r'[^\s{},"]+', values)}
        results.append(not negation if True in found else None if None in found else bool(negation))
    return False if False in results else None if None in results else True


def _has_value(packet: Packet, selector: str, value: str) -> bool | None:
    if selector.endswith("dport"):
        ports = value.split("-")
        return (
            int(ports[0]) <= packet.destination.port <= int(ports[-1])
            if all(map(str.isdecimal, ports))
            else None
        )
    if selector.endswith("addr"):
        return _has_address(packet.source if selector.endswith("saddr") else packet.destination.host, value)
    if selector[1:3] == "if":
        if device := packet.tunnel or packet.device:
            return fnmatchcase(device, value)
        return False if VIRTUAL_DEVICE.fullmatch(value) else None
    # On a standby, the virtual address is not in the routing table that firewalls take for local.
    route = "local" if packet.hook == "input" and not packet.tunnel else "unicast"
    family = "ipv6" if packet.is_ipv6 else "ipv4"
    return value in {family, packet.protocol, route, packet.state, packet.state.replace("dnat", "new")}


def _has_address(host: str, value: str) -> bool | None:
    """Return whether a network or a range includes `host`, which is empty if it is unknown."""
    try:
        bounds = [ip_network(part, strict=False) for part in value.split("-")]
    except ValueError:  # The value is a part of another expression.
        return None
    first, last = bounds[0], bounds[-1]
    if not host:
        return False if all(bound.is_multicast or bound.is_loopback for bound in bounds) else None
    address = ip_address(host)
    return address.version == first.version and int(first[0]) <= int(address) <= int(last[-1])
