"""Collects the local settings that determine how the agent reaches AWS and its peers."""

import json
import os
import socket
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

import psutil

from agent.config.model import Address, Config
from agent.core.ids import NodeId
from agent.doctor.contract import FactUnavailableError
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from agent.system.systemd.environment_file import environment_path, parse_variables

ENVIRONMENT_FILE = environment_path()
RESOLV_CONF, RESOLVED_UPSTREAMS = Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf")
# A documentation address that stands for any public address in route look-ups. Nothing is sent to it.
PUBLIC_ADDRESS = ip_address("198.51.100.1")
ENDPOINT_URL = "AWS_ENDPOINT_URL"
_RESOLVED_STUBS = frozenset({"127.0.0.53", "127.0.0.54"})
_MAX_RESOLVERS, _DEFAULT_RESOLVER_TIMEOUT_S = 3, 5  # See resolv.conf(5).
_IP_TIMEOUT_S = 5


@dataclass(frozen=True, kw_only=True)
class Resolvers:
    """The DNS resolvers of this host, in the order in which they are queried."""

    source: str  # The file that lists them.
    addresses: tuple[str, ...]
    timeout_s: int = _DEFAULT_RESOLVER_TIMEOUT_S


@dataclass(frozen=True, kw_only=True)
class PathRoute:
    """The kernel's route from this node's address on a comm path to a peer's address."""

    path: str
    source: Address
    peer: NodeId
    device: str  # The device that has the address `source`.
    leaves_by: str  # The device through which the kernel sends the packets; "" if there is no route.


@dataclass(frozen=True, kw_only=True)
class HostNetwork:
    """The agent's proxy and endpoint settings, and this host's resolvers and routes."""

    # The proxy and endpoint variables. URLs are reduced to their host, because they may contain passwords.
    environment: Mapping[str, str] | FactUnavailableError = field(default_factory=dict)
    hosts: Mapping[str, tuple[Address, ...]] = field(default_factory=dict)  # The addresses of those hosts.
    resolvers: Resolvers | FactUnavailableError
    default_source: Address | None = None  # The source address of connections to public addresses.
    path_routes: tuple[PathRoute, ...] | FactUnavailableError = ()


def read_host_network(config: Config, node: NodeId) -> HostNetwork:
    """Collect the facts without changing anything. Performs blocking disk I/O and DNS look-ups."""
    environment = _read_environment()
    variables = {} if isinstance(environment, FactUnavailableError) else environment
    path_routes: tuple[PathRoute, ...] | FactUnavailableError
    try:
        source, path_routes = look_up_route(PUBLIC_ADDRESS).get("prefsrc"), _path_routes(config, node)
    except FactUnavailableError as error:
        source, path_routes = None, error
    return HostNetwork(
        environment=environment,
        hosts={host: _resolve(host) for name, host in variables.items() if name != "no_proxy"},
        resolvers=_read_resolvers(),
        default_source=ip_address(source) if source else None,
        path_routes=path_routes,
    )


def parse_environment(text: str, inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the proxy and endpoint variables of an environment file, which overrides `inherited`."""
    variables = {**inherited, **parse_variables(text)[0]}
    found = {name: value for name, value in variables.items() if name.startswith(ENDPOINT_URL)}
    if variables.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "").lower() == "true":
        found.clear()
    for name in ("https_proxy", "no_proxy"):
        found[name] = variables.get(name, variables.get(name.upper(), ""))
    return {name: value if name == "no_proxy" else _host_of(value) for name, value in found.items() if value}


def parse_resolv_conf(text: str, source: str) -> Resolvers:
    """Parse the resolvers and the timeout of a file in the format of resolv.conf(5)."""
    lines = [fields for line in text.splitlines() if len(fields := line.split()) > 1]
    options = [option.partition(":") for fields in lines if fields[0] == "options" for option in fields[1:]]
    timeouts = [int(value) for name, _, value in options if name == "timeout" and value.isdecimal()]
    return Resolvers(
        source=source,
        addresses=tuple(fields[1] for fields in lines if fields[0] == "nameserver")[:_MAX_RESOLVERS],
        timeout_s=timeouts[-1] if timeouts else _DEFAULT_RESOLVER_TIMEOUT_S,
    )


def _host_of(url: str) -> str:
    try:
        return urlsplit(url if "://" in url else f"//{url}").hostname or "an invalid URL"
    except ValueError:
        return "an invalid URL"


def _read_environment() -> dict[str, str] | FactUnavailableError:
    try:
        return parse_environment(ENVIRONMENT_FILE.read_text(errors="replace"), os.environ)
    except FileNotFoundError:
        return parse_environment("", os.environ)
    except OSError as error:
        return FactUnavailableError(
            f"cannot read the agent's proxy settings from {ENVIRONMENT_FILE}: {error.strerror}",
            "run `kage doctor` as root",
        )


def _read_resolvers() -> Resolvers | FactUnavailableError:
    try:
        resolvers = parse_resolv_conf(RESOLV_CONF.read_text(errors="replace"), str(RESOLV_CONF))
        if resolvers.addresses and _RESOLVED_STUBS.issuperset(resolvers.addresses):
            return parse_resolv_conf(RESOLVED_UPSTREAMS.read_text(errors="replace"), str(RESOLVED_UPSTREAMS))
    except OSError as error:
        return FactUnavailableError(
            f"cannot read this host's DNS resolvers from {error.filename}: {error.strerror}",
            "restore the file, or make it readable",
        )
    return resolvers


def _resolve(host: str) -> tuple[Address, ...]:
    try:
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # The analysis reports a host without addresses as UNKNOWN.
        return ()
    return tuple(dict.fromkeys(ip_address(entry[4][0]) for entry in entries))


def _path_routes(config: Config, node: NodeId) -> tuple[PathRoute, ...]:
    devices = {
        entry.address: device.partition(":")[0]  # An address label has the form "eth0:1".
        for device, entries in psutil.net_if_addrs().items()
        for entry in entries
    }
    routes = list[PathRoute]()
    for path in config.paths:
        source = path.addresses.get(node)
        if source is None:
            continue
        if str(source) not in devices:
            raise FactUnavailableError(
                f"cannot check the routing of the comm path {path.name}: this host does not have {source}",
                f"run `kage doctor` on {node}, and check that its interface is configured",
            )
        routes += [
            PathRoute(
                path=path.name,
                source=source,
                peer=peer,
                device=devices[str(source)],
                leaves_by=look_up_route(target, "from", str(source)).get("dev", ""),
            )
            for peer, target in path.addresses.items()
            if peer != node
        ]
    return tuple(routes)


def look_up_route(target: Address, *selectors: str) -> Mapping[str, str]:
    """Return the kernel's route to `target`, or {} if there is none. No packet is sent."""
    command = [find_program("ip") or "ip", "-json", "route", "get", str(target), *selectors]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=_IP_TIMEOUT_S, check=False)
        if "RTNETLINK" in result.stderr:  # The kernel has responded that the target is unreachable.
            return {}
        route: dict[str, str] = json.loads(result.stdout)[0]
    except (OSError, subprocess.TimeoutExpired, ValueError, IndexError) as error:
        raise FactUnavailableError(
            f"cannot read this host's routes with `ip -json route get`: {error}", install_hint("ip")
        ) from error
    return route
