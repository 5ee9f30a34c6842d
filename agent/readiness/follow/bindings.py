"""Finds what ties an application that works on the owner to that host: its addresses, names and users.

The functions block. None of them sends a packet or queries DNS.
"""

import errno
import pwd
import re
import socket
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from agent.api.requests.files import FileContent, FileState
from agent.api.requests.follow import OwnWords
from agent.core.model import Hierarchy
from agent.readiness.comparison.file_facts import read_facts
from agent.readiness.comparison.scope import Scope
from agent.readiness.files import disk
from agent.readiness.follow.coverage import extract_settings, without_comments
from agent.system.addresses import is_local
from recovery_kits.linux.processes import user_of
from recovery_kits.linux.sockets import socket_inodes, tcp_listeners

HOSTS = Path("/etc/hosts")
_IPV4 = re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?!\.?\w)", re.ASCII)
_IPV6 = re.compile(r"(?<![\w:])(?:[\da-f]{0,4}:){2,7}[\da-f]{1,4}(?![\w:]|\.\d)", re.ASCII | re.IGNORECASE)
# A word behind a single slash is a part of a path, whereas two slashes precede the host of a URL.
_NAME = re.compile(r"(?:(?<![\w./$-])|(?<=//))\w[\w.-]*")
_DYNAMIC_IDS = range(61184, 65520)  # systemd allocates these at each start of a unit with DynamicUser.


def find_addresses(pids: Collection[int], managed: Collection[str]) -> list[str]:
    """Return this host's own addresses on which processes listen. The `managed` ones move with a service."""
    inodes = socket_inodes(pids)
    addresses = {ip_address(listener.address) for listener in tcp_listeners() if listener.inode in inodes}
    specific = {str(getattr(address, "ipv4_mapped", None) or address) for address in addresses}
    return sorted(
        text
        for text in specific.difference(managed)
        if not (ip_address(text).is_loopback or ip_address(text).is_unspecified)
    )


def list_managed(hierarchies: Iterable[Hierarchy]) -> set[str]:
    """Return the addresses that the resources name, and that therefore move with a service."""
    things = (thing for spec in hierarchies for resource in spec.resources for thing in resource.touches)
    return {address for thing in things for address in count_addresses(thing.name)}


def count_addresses(text: str) -> Counter[str]:
    """Count the IP addresses in a text by their canonical form, except loopback and wildcard addresses."""
    counts = Counter[str]()
    for word in (*_IPV4.findall(text), *_IPV6.findall(text)):
        with suppress(ValueError):
            address = ip_address(word)
            if not (address.is_loopback or address.is_unspecified):
                counts[str(address)] += 1
    return counts


def count_names(text: str) -> Counter[str]:
    """Count the words of a text that may be host names, in lower case."""
    return Counter(word.rstrip(".") for word in _NAME.findall(text.lower()))


def read_host_names() -> set[str]:
    """Return the names in this host's /etc/hosts. May raise OSError."""
    text = read_facts(HOSTS, follow_links=True).head.decode(errors="replace").lower()
    return {name.rstrip(".") for line in text.splitlines() for name in line.partition("#")[0].split()[1:]}


def find_own_words(paths: Iterable[str], managed: Collection[str], scope: Scope) -> OwnWords:
    """Return, on the owner, its own addresses and names that some files contain. May raise OSError."""
    addresses = set[str]()
    names = set[str]()
    for path in paths:
        text = _extract_text(path, *disk.read_file(Path(path), scope), scope)
        addresses.update(count_addresses(text))
        names.update(count_names(text))
    return OwnWords(
        addresses=sorted(address for address in addresses.difference(managed) if _is_configured(address)),
        names=sorted((names & read_host_names()) - {"localhost"}),
    )


def find_owners_address(
    sources: Mapping[str, FileContent], addresses: Collection[str], managed: Collection[str], scope: Scope
) -> tuple[str, str] | None:
    """Return a file whose new version adds one of the owner's `addresses`, and that address, or None.

    A file that also names an address of this standby is taken for a list of the nodes.
    """
    foreign = [address for address in addresses if not _is_configured(address)]
    for path, source in sources.items() if foreign else ():
        old, new = map(count_addresses, _read_versions(path, source, scope))
        added = [address for address in foreign if new[address] > old[address]]
        if added and not _has_own_address(new, [*addresses, *managed]):
            return path, added[0]
    return None


def find_owners_name(
    sources: Mapping[str, FileContent], names: Collection[str], scope: Scope
) -> tuple[str, str] | None:
    """Return a file whose new version adds one of `names` that /etc/hosts lacks, and that name, or None."""
    unknown = sorted(set(names) - read_host_names()) if names else []
    for path, source in sources.items() if unknown else ():
        old, new = map(count_names, _read_versions(path, source, scope))
        if added := [name for name in unknown if new[name] > old[name]]:
            return path, added[0]
    return None


def find_users(pids: Collection[int]) -> list[str]:
    """Return the permanent users of processes."""
    names = set[str]()
    for uid in {user_of(Path(f"/proc/{pid}")) for pid in pids}:
        if uid is not None and uid not in _DYNAMIC_IDS:
            with suppress(KeyError):
                names.add(pwd.getpwuid(uid).pw_name)
    return sorted(names)


def find_missing_users(names: Collection[str]) -> list[str]:
    """Return those of the owner's users that this host lacks."""
    missing = list[str]()
    for name in names:
        try:
            pwd.getpwnam(name)
        except KeyError:
            missing.append(name)
    return missing


def find_bound_file(
    sources: Mapping[str, FileContent],
    addresses: Collection[str],
    host_name: str,
    scope: Scope,
    *,
    managed: Collection[str] = (),
) -> tuple[str, str] | None:
    """Return a file whose new version adds an address or the name of the owner, and that word, or None.

    `addresses` are those on which the application listens there. Without any, no name can bind it either.
    A setting that also names an address of this standby is taken for a list of the nodes.
    """
    words = [address for address in addresses if not _is_local(address)]
    words += [host_name] if words and host_name else []
    for path, source in sources.items() if words else ():
        old, new = (_omit_lists(text, [*addresses, *managed]) for text in _read_versions(path, source, scope))
        for word in words:
            pattern = re.compile(rf"(?<![\w.-]){re.escape(word)}(?![\w-])", re.IGNORECASE)
            if len(pattern.findall(new)) > len(pattern.findall(old)):
                return path, word
    return None


def _read_versions(path: str, source: FileContent, scope: Scope) -> tuple[str, str]:
    """Return the text of this standby's file and of the owner's."""
    old = _extract_text(path, *disk.read_file(Path(path), scope), scope)
    return old, _extract_text(path, source.state, source.content, scope)


def _extract_text(path: str, state: FileState | None, content: bytes, scope: Scope) -> str:
    return without_comments(scope.shared_part(path, extract_settings(state, content)))


def _omit_lists(text: str, shared: Collection[str]) -> str:
    """Omit the settings that name an address of this host. The first word of a line is its setting."""
    lines = [(match[0], line) for line in text.split("\n") if (match := re.search(r"[^\s=]+", line))]
    lists = {setting for setting, line in lines if _has_own_address(count_addresses(line), shared)}
    return "\n".join(line for setting, line in lines if setting not in lists)


def _has_own_address(addresses: Iterable[str], shared: Collection[str]) -> bool:
    return any(address not in shared and _is_configured(address) for address in addresses)


def _is_configured(address: str) -> bool:
    """Return whether an interface of this host has an address. A host may lack IPv6 altogether."""
    try:
        return is_local(ip_address(address))
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:
            raise
        return False


def _is_local(address: str) -> bool:
    """Return whether this host can listen on an address too, such as that of a container bridge."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True
