"""Parses the output of LifeKeeper's `lcdstatus`, in both the detailed and the short format (`-e`, `-q`).

The formats are taken from LifeKeeper's public documentation:
- docs.us.sios.com/spslinux/9.6.0/en/topic/short-status-display
- docs.us.sios.com/sps/8.10.2/en/topic/detailed-status-display
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Address, ip_address, ip_interface

from agent.system.text import UNREADABLE

MAX_LINE_LENGTH = 1_000  # Bounds the backtracking of the patterns. Only a list of dependencies may be longer.
_STATES = r"(?:ISP|ISU|OSU|OSF|ILLSTATE|UNKNOWN)"
# Matches a resource row of the short format: BACKUP  TAG  ID  STATE  PRIO  PRIMARY. The indentation of the
# tag gives the resource's depth in the dependency tree. Some versions draw tree lines before the tag.
_RESOURCE_ROW = re.compile(
    rf"(?P<first>\S+)\s+(?:\|[-\u2013\u2014]*\s*)*(?P<tag>\S+)\s+(?:(?P<id>\S.*?)\s+)?{_STATES}"
    r"\s+(?P<priority>\d+|-+)\s+(?P<primary>\S+)\s*\Z"
)
_PATH_ROW = re.compile(
    r"(?P<machine>\S+)\s+(?P<type>TCP|TTY)\s+(?P<addresses>\S+)\s+(?:ALIVE|DEAD)\b(?:\s+(?P<priority>\d+))?"
)
_RESOURCE = re.compile(
    rf"(?P<tag>\S+):\s+id=(?P<id>.*?)\s+app=(?P<app>\S*)\s+type=(?P<type>\S*)\s+state={_STATES}\b"
)
_CHILDREN = re.compile(r"Depends on resources:(?P<tags>.*)", re.IGNORECASE)
_LOCAL_PRIORITY = re.compile(r"Local priority\s*=\s*(?P<priority>\d+)")
_REMOTE_PRIORITY = re.compile(
    r'SHARED equivalency with .* on (?:machine )?"?(?P<machine>[^\s,"]+)"?,'
    r"\s*priority\s*=\s*(?P<priority>\d+)"
)
_MACHINE = re.compile(r"machine=(?P<machine>\S+)\s+state=")
_PATH = re.compile(
    r"to machine=(?P<machine>\S+)\s+type=(?P<type>\S+)\s+addresses=(?P<addresses>\S+)"
    r"(?:.*\spriority=(?P<priority>\d+))?"
)
_PATH_PRIORITY = re.compile(r"state=.*\spriority=(?P<priority>\d+)")  # The second line of a comm path.
_STRATEGY = re.compile(
    r"shutdown strategy is set to:\s*(?P<negation>(?:do[ _]not|don't|no)[ _])?switch[ _]?over", re.IGNORECASE
)
_LOCAL_HOST = re.compile(r'Resource hierarchies for machine "?(?P<machine>[^\s":]+)')
# Matches headings, and lines that report only a current state or an automatic start, or that repeat a
# dependency in the other direction.
_NO_SETTING = re.compile(
    r"(?:reason|state)=|initialize=\(?(?:AUTORES|SEC)_ISP\b"
    r"|These resources are dependent:|ROOT of RESOURCE HIERARCHY\Z"
    r"|(?:Resource Hierarchy|Communication Status) Information\Z|The following LifeKeeper .*:\Z"
    r"|FAILOVER ALLOWED\Z|MACHINE\s+NETWORK\s|[-=\s]*\Z",
    re.IGNORECASE,
)


class LcdstatusParseError(ValueError):
    """The input is not usable `lcdstatus` output. The message gives the reason and the next step."""


@dataclass
class LifekeeperResource:
    """A LifeKeeper resource as reported by `lcdstatus`.

    The short format does not report `type`, so it is then guessed from the resource's ID and tag.
    """

    tag: str
    id: str  # Empty if the output omits or abbreviates it.
    type: str
    info: str = (
        ""  # The settings of the resource's kit, separated by spaces. Only the detailed format has them.
    )
    depends_on: list[str] = field(default_factory=list)
    # Keyed by host name; has only the priorities that the output reveals.
    priorities: dict[str, int] = field(default_factory=dict)


@dataclass
class LifekeeperCommPath:
    """A LifeKeeper comm path from the host that ran `lcdstatus` to a peer."""

    peer: str
    type: str  # "TCP", or "TTY" for a serial line.
    local_address: str  # The local IP address, or the device of a serial line.
    peer_address: str  # The peer's IP address; empty for a serial line.
    priority: int | None  # 1 is the highest. None if the output does not show it.


@dataclass
class LifekeeperStatus:
    """The hosts, resources and comm paths parsed from the output of `lcdstatus`."""

    local_host: str = ""  # The host that ran `lcdstatus`; empty if the output does not name it.
    hosts: list[str] = field(default_factory=list)
    resources: dict[str, LifekeeperResource] = field(default_factory=dict)
    paths: list[LifekeeperCommPath] = field(default_factory=list)
    switches_over_on_shutdown: bool | None = None  # LifeKeeper's shutdown strategy, if it is reported.
    has_types: bool = True  # False if the types of the resources are guessed.
    warnings: list[str] = field(default_factory=list)  # One sentence for each line that was not imported.

    def skip_line(self, number: int, line: str) -> None:
        """Record a warning for a line that was not understood, unless it is known to contain no setting."""
        if not _NO_SETTING.match(line := line.strip()):
            shown = line if len(line) <= 200 else f"{line[:200]}…"
            self.warnings.append(f"line {number} is not recognized and was not imported: {shown}")


def read(text: str, local_host: str = "") -> LifekeeperStatus:
    """Parse the output of `lcdstatus`. `local_host` names the host that ran the command, if it is known.

    Raise LcdstatusParseError if the output has no resources, does not identify the local host, or names fewer
    than two hosts.
    """
    # Text that was copied from a web page or an e-mail can contain no-break spaces.
    lines = [re.sub(r"\s", " ", line.expandtabs()).rstrip() for line in text.splitlines()]
    is_detailed = any(_RESOURCE.match(line.strip()[:MAX_LINE_LENGTH]) for line in lines)
    status = _read_detailed(lines) if is_detailed else _read_short(lines)
    status.warnings += [
        f"line {number} is not UTF-8 text, so a name in it may be wrong"
        for number, line in enumerate(lines, 1)
        if UNREADABLE in line
    ]
    if not status.resources:
        raise LcdstatusParseError(
            "the input lists no LifeKeeper resources. Provide the complete output of `lcdstatus` or "
            "`lcdstatus -e`."
        )
    _resolve_hosts(status, local_host)
    return status


def _read_detailed(lines: Iterable[str]) -> LifekeeperStatus:
    status, resource = LifekeeperStatus(), LifekeeperResource("", "", "")
    for number, line in enumerate(map(str.strip, lines), 1):
        if resource.tag and (match := _CHILDREN.match(line)):
            resource.depends_on += [tag for tag in re.split(r"[\s,]+", match["tags"]) if tag]
        elif len(line) <= MAX_LINE_LENGTH and (match := _RESOURCE.match(line)):
            new = LifekeeperResource(match["tag"], match["id"], match["type"])
            resource = _add_resource(status, new, number)
        elif re.match(r"\S+:\s+id=", line):
            status.skip_line(number, line)
            resource = LifekeeperResource("", "", "")  # The next lines do not describe the previous resource.
        elif len(line) > MAX_LINE_LENGTH:
            status.skip_line(number, line)
        elif resource.tag and line.startswith("info="):
            resource.info = " ".join(re.findall(r"[^\x00-\x20]+", line.removeprefix("info=")))
        elif resource.tag and (match := _LOCAL_PRIORITY.match(line)):
            resource.priorities[""] = int(match["priority"])
        elif resource.tag and (match := _REMOTE_PRIORITY.match(line)):
            resource.priorities[match["machine"]] = int(match["priority"])
        else:
            _read_cluster_line(status, line, number)
    return status


def _read_cluster_line(status: LifekeeperStatus, line: str, number: int) -> None:
    """Read a line of the detailed format that does not describe a resource."""
    if match := _PATH.match(line):
        status.paths.append(_path(match))
    elif status.paths and (match := _PATH_PRIORITY.match(line)):
        status.paths[-1].priority = int(match["priority"])
    elif match := _MACHINE.match(line):
        status.hosts.append(match["machine"])
    elif match := _STRATEGY.search(line):
        status.switches_over_on_shutdown = not match["negation"]
    elif match := _LOCAL_HOST.match(line):
        status.local_host = match["machine"]
    else:
        status.skip_line(number, line)


def _add_resource(status: LifekeeperStatus, new: LifekeeperResource, number: int) -> LifekeeperResource:
    """Return the resource with the tag of `new`. A shared dependency is listed under each of its parents."""
    resource = status.resources.setdefault(new.tag, new)
    if resource.id != new.id:
        status.warnings.append(
            f"line {number} gives {new.tag} the ID {new.id}, but its first ID {resource.id} was imported"
        )
    return resource


def _read_short(lines: Iterable[str]) -> LifekeeperStatus:
    # `ancestors` is a stack of (column, tag) for the resources above the current row in the dependency tree.
    status, local, ancestors = LifekeeperStatus(has_types=False), False, list[tuple[int, str]]()
    for number, row in enumerate(lines, 1):
        line = row.lstrip()
        if len(line) > MAX_LINE_LENGTH:
            status.skip_line(number, line)
        elif line.split()[:2] in (["LOCAL", "TAG"], ["BACKUP", "TAG"]):
            local, ancestors = line.startswith("LOCAL"), []
        elif match := _PATH_ROW.match(line):
            status.paths.append(_path(match))
        elif match := _RESOURCE_ROW.match(line):
            tag, column = match["tag"], match.start("tag") + len(row) - len(line)
            while ancestors and ancestors[-1][0] >= column:
                ancestors.pop()
            if ancestors:
                status.resources[ancestors[-1][1]].depends_on.append(tag)
            ancestors.append((column, tag))
            shown_id = match["id"] or ""
            complete_id = "" if "..." in shown_id or "…" in shown_id else shown_id
            new = LifekeeperResource(tag, complete_id, _guess_type(tag, shown_id or tag))
            resource = _add_resource(status, new, number)
            if local:
                status.local_host = match["first"]
            _record_priorities(resource, match, local=local)
        else:
            status.skip_line(number, line)
    return status


def _record_priorities(resource: LifekeeperResource, row: re.Match[str], *, local: bool) -> None:
    """Record the host priorities that one row of the short format implies, with the primary host first.

    The local host's priority is stored under the key "" until its name is known.
    """
    priority = 1
    if row["priority"].isdigit():
        priority = resource.priorities.setdefault("", int(row["priority"]))
    # Dashes in the BACKUP column mean that there is no backup host.
    if not local and row["first"].strip("-"):
        resource.priorities.setdefault(row["first"], priority + 1)
    resource.priorities[row["primary"]] = 0


def _path(match: re.Match[str]) -> LifekeeperCommPath:
    local_address, _, peer_address = match["addresses"].partition("/")
    priority = int(match["priority"]) if match["priority"] else None
    if match["type"] == "TCP":
        return LifekeeperCommPath(match["machine"], "TCP", local_address, peer_address, priority)
    return LifekeeperCommPath(match["machine"], match["type"], match["addresses"], "", priority)


def _guess_type(tag: str, resource_id: str) -> str:
    """Guess a resource's LifeKeeper type from LifeKeeper's default naming of tags and IDs; "" if unknown."""
    if disk := re.fullmatch(r"(device|disk)\d+", tag):
        return disk[1]
    for prefix, kind in (("datarep", "netraid"), ("ec2", "ec2")):
        if tag.startswith(prefix):
            return kind
    if address(resource_id):
        return "ip"
    return "filesys" if resource_id.startswith("/") else ""


def address(text: str) -> str:
    """Return the IP address in a resource ID such as `IP-10.1.0.10`, or "" if it contains none."""
    try:
        return str(ip_address(text.removeprefix("IP-")))
    except ValueError:
        return ""


def read_interface(resource: LifekeeperResource) -> str:
    """Return the address of an IP resource with its prefix length, or "" if the output does not show both.

    The resource's `info` has the host, the device, the address and the netmask.
    """
    with suppress(ValueError):
        _, _, host_address, mask, *_ = resource.info.split()
        if re.fullmatch(r"[0-9a-fA-F]{8}", mask):
            mask = str(IPv4Address(int(mask, 16)))
        interface = ip_interface(f"{host_address}/{mask}")
        length = interface.network.prefixlen
        # Python also takes an inverted mask.
        if (
            length
            and mask in {str(length), str(interface.netmask)}
            and str(interface.ip) == address(resource.id)
        ):
            return str(interface)
    return ""


def _resolve_hosts(status: LifekeeperStatus, given: str) -> None:
    """Determine which host ran `lcdstatus`, and complete the list of hosts and the local priorities.

    `given` is the host name from `--node`, which takes precedence. Raise LcdstatusParseError if the local
    host cannot be determined or there are fewer than two hosts.
    """
    peers = dict.fromkeys(path.peer for path in status.paths)
    named = dict.fromkeys(
        [
            *status.hosts,
            *(name for resource in status.resources.values() for name in resource.priorities if name),
        ]
    )
    candidates = [name for name in named if name not in peers]
    status.local_host = given or status.local_host or (candidates[0] if len(candidates) == 1 else "")
    if not status.local_host:
        raise LcdstatusParseError(
            "cannot determine on which host lcdstatus was run. Specify that host with --node NODE."
        )
    for resource in status.resources.values():
        if "" not in resource.priorities and status.local_host not in resource.priorities:
            status.warnings.append(
                f"the input shows no priority of {resource.tag} on {status.local_host}. Check `nodes`."
            )
        local = resource.priorities.pop("", 1)
        resource.priorities.setdefault(status.local_host, local)
    status.hosts = list(dict.fromkeys([status.local_host, *peers, *named]))
    if len(status.hosts) < 2:
        raise LcdstatusParseError(
            "the lcdstatus output names only one host. Run lcdstatus while LifeKeeper's comm paths are "
            "configured."
        )
