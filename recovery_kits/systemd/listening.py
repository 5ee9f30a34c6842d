"""Finds the sockets on which systemd units listen, and whatever else may serve a virtual IP address."""

import asyncio
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from msgspec.structs import replace

from agent.system.address_coverage import STARTUP_S, Coverage, Listener, UnitSockets
from agent.system.processes import procfs
from agent.system.processes.programs import find_program
from recovery_kits import registry
from recovery_kits.contract import Run
from recovery_kits.linux.listeners import list_listeners, list_loopback_ports
from recovery_kits.linux.sockets import socket_inodes
from recovery_kits.sdk.output import read_output
from recovery_kits.systemd.unit import UnitStatus, query_properties, query_unit

# These programs forward ports to a container, or start one outside the unit's control group.
_CONTAINER_PROGRAMS = re.compile(r"docker|podman|conmon|nerdctl|rootlessport|slirp4netns|pasta")
_LISTEN = re.compile(r"^\[?([0-9a-f.:]+?)\]?:(\d+)\S* \((Stream|Datagram)\)$", re.MULTILINE)
_PROTOCOLS = {"Stream": "TCP", "Datagram": "UDP"}
_NAT_RULE = re.compile(r"\b(dnat|redirect)\b", re.IGNORECASE)
_REDIRECTED_PORT = re.compile(r"(?:redirect to :|--to-ports )(\d+)")


class _Unit(NamedTuple):
    """A unit, the services that run on its behalf, and the addresses of their socket units."""

    name: str
    parts: list[UnitStatus]
    endpoints: set[tuple[str, str, int]]  # The protocol, the address and the port of each.


def serves_without_unit(kind: str) -> bool:
    """Return whether a resource of this kit that has no unit may itself answer at a virtual IP address."""
    kit = None if kind in {"mirror", "link"} else registry.kits().get(kind)
    return kit is not None and kit.is_application and not kit.aws_services


async def inspect_coverage(run: Run, names: Sequence[str], address: str) -> Coverage:
    """Return where the units `names` listen. Raise one of `QUERY_ERRORS` if that cannot be determined."""
    units = [await _query(run, name) for name in names]
    if not any(unit.endpoints or any(part.cgroup for part in unit.parts) for unit in units):
        return Coverage(address=address)
    coverage = await asyncio.to_thread(_inspect, units, address)
    if coverage.find_miss() and is_translated(await _read_rules(run, address), coverage):
        return replace(coverage, is_served_otherwise=True)
    return coverage


def is_translated(rules: str, coverage: Coverage) -> bool:
    """Return whether a NAT rule of nftables or iptables concerns the address or leads to a listener."""
    listeners = [listener for unit in coverage.units for listener in unit.listeners]
    return any(
        _find_ports(rule, coverage.address) or any(_leads_to(rule, listener) for listener in listeners)
        for rule in rules.split("\n")
        if _NAT_RULE.search(rule)
    )


def _leads_to(rule: str, listener: Listener) -> bool:
    """Return whether the target of a NAT rule may be the listener."""
    port = str(listener.port)
    if port in _REDIRECTED_PORT.findall(rule):
        return True
    target = _NAT_RULE.split(rule)[-1]
    return not listener.is_wildcard and not {port, ""}.isdisjoint(_find_ports(target, listener.address))


def _find_ports(text: str, address: str) -> list[str]:
    """Return the port behind each mention of an address, or "" if there is no single port."""
    return re.findall(rf"(?<![\w.]){re.escape(address)}(?![\w.])(?:\]?:(\d+)(?![\d-]))?", text)


async def _read_rules(run: Run, address: str) -> str:
    iptables = "iptables-save" if ip_address(address).version == 4 else "ip6tables-save"
    outputs = list[str]()
    for program, *arguments in (("nft", "--terse", "list", "ruleset"), (iptables,)):
        if await asyncio.to_thread(find_program, program):
            outputs.append(await read_output(run, program, *arguments))
    return "\n".join(outputs)


async def _query(run: Run, name: str) -> _Unit:
    unit = await query_unit(run, name)
    is_socket = name.endswith(".socket")
    others = [*unit.parts, *(unit.activates if is_socket else ())]
    parts = [unit, *[await query_unit(run, other) for other in others]]
    endpoints = set[tuple[str, str, int]]()
    for socket_unit in (other for other in (name, *unit.triggers) if other.endswith(".socket")):
        listen = (await query_properties(run, socket_unit, ["Listen"]))["Listen"]
        for host, port, kind in _LISTEN.findall(listen):
            endpoints.add((_PROTOCOLS[kind], str(ip_address(host)), int(port)))
    return _Unit(name, parts, endpoints)


def _inspect(units: Iterable[_Unit], address: str) -> Coverage:
    listeners = list_listeners()
    found = list[UnitSockets]()
    is_served_otherwise = _has_dedicated_listener(listeners.values(), address)
    for unit in units:
        pids = {pid for part in unit.parts for pid in part.pids()}
        forwarders = set(filter(_is_container_process, pids))
        is_served_otherwise |= bool(forwarders)
        found.append(_describe(unit, socket_inodes(pids - forwarders), listeners))
    return Coverage(address=address, units=found, is_served_otherwise=is_served_otherwise)


def _has_dedicated_listener(listeners: Collection[Listener], address: str) -> bool:
    """Return whether a program listens at `address` by choice, unlike ntpd, which binds every address."""
    ports = {(item.protocol, item.port) for item in listeners if item.address == address}
    shared = ports & {(item.protocol, item.port) for item in listeners if item.address != address}
    if shared:
        ports -= shared & list_loopback_ports()
    return bool(ports)


def _describe(unit: _Unit, inodes: set[str], listeners: Mapping[str, Listener]) -> UnitSockets:
    activated = {
        listener
        for listener in listeners.values()
        if (listener.protocol, listener.address, listener.port) in unit.endpoints
    }
    own = {listeners[inode] for inode in inodes & listeners.keys()}
    services = [part for part in unit.parts if part.name.endswith(".service") and not part.stopped]
    return UnitSockets(
        unit=unit.name,
        listeners=sorted(own | activated),
        is_starting=any(part.active != "active" or part.active_for_s < STARTUP_S for part in services),
        is_activated=bool(activated) and own <= activated,
    )


def _is_container_process(pid: int) -> bool:
    """Return whether a process belongs to a container runtime, or has a network namespace of its own."""
    with suppress(*procfs.EXITED):
        is_runtime = _CONTAINER_PROGRAMS.match(procfs.read_name(pid)) is not None
        return is_runtime or procfs.read_link(pid, "ns/net") != procfs.read_link("self", "ns/net")
    return False
