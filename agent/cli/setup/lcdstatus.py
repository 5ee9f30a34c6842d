"""What LifeKeeper's `lcdstatus` prints, read: both its detailed display and the short one (`-e`, `-q`).

Sources, LifeKeeper's public documentation: docs.us.sios.com/spslinux/9.6.0/en/topic/short-status-display and
docs.us.sios.com/sps/8.10.2/en/topic/detailed-status-display.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address

LONGEST_LINE = 1_000
_STATES = r"(?:ISP|ISU|OSU|OSF|ILLSTATE|UNKNOWN)"
# BACKUP  TAG  ID  STATE  PRIO  PRIMARY. A resource's depth is how far its tag stands to the right; some
# versions draw a tree before it.
_ROW = re.compile(
    rf"(?P<first>\S+)\s+(?:\|[-\u2013\u2014]*\s*)*(?P<tag>\S+)\s+(?:(?P<id>\S.*?)\s+)?{_STATES}"
    r"\s+(?P<priority>\d+|-+)\s+(?P<primary>\S+)\s*\Z"
)
_ROW_OF_PATH = re.compile(r"(?P<machine>\S+)\s+(?P<type>TCP|TTY)\s+(?P<addresses>\S+)\s+(?:ALIVE|DEAD)\s")
_RESOURCE = re.compile(
    rf"(?P<tag>\S+):\s+id=(?P<id>.*?)\s+app=(?P<app>\S*)\s+type=(?P<type>\S*)\s+state={_STATES}\b"
)
_CHILDREN = re.compile(r"Depends on resources:(?P<tags>.*)", re.IGNORECASE)
_HERE = re.compile(r"Local priority\s*=\s*(?P<priority>\d+)")
_THERE = re.compile(
    r"SHARED equivalency with resource .* on machine (?P<machine>[^\s,]+),\s*priority\s*=\s*(?P<priority>\d+)"
)
_MACHINE = re.compile(r"machine=(?P<machine>\S+)\s+state=")
_PATH = re.compile(r"to machine=(?P<machine>\S+)\s+type=(?P<type>\S+)\s+addresses=(?P<addresses>\S+)")
_STRATEGY = re.compile(r"shutdown strategy is set to:\s*(?P<strategy>.*?)\.?\Z")


class NotUnderstood(ValueError):
    """The text isn't what `lcdstatus` prints; says why and what to do."""


@dataclass
class LifekeeperResource:
    """One resource; `type` is guessed from its id and tag where the short display doesn't tell."""

    tag: str
    id: str
    type: str
    depends_on: list[str] = field(default_factory=list)
    priorities: dict[str, int] = field(default_factory=dict)  # by machine, as far as they are told


@dataclass(frozen=True)
class Path:
    """One comm path, from the machine that printed it to another one."""

    machine: str
    type: str  # TCP, or TTY, a serial line
    here: str  # addresses
    there: str


@dataclass
class Printed:
    """Everything that was understood."""

    here: str = ""  # the machine that printed it; empty: it doesn't say
    machines: list[str] = field(default_factory=list)
    resources: dict[str, LifekeeperResource] = field(default_factory=dict)
    paths: list[Path] = field(default_factory=list)
    shutdown: str = ""  # its strategy


def read(text: str, here: str = "") -> Printed:
    """Understand it; `here` is the machine that printed it, if that is known. Raises NotUnderstood."""
    lines = [line[:LONGEST_LINE] for line in text.splitlines()]
    printed = (
        _read_detailed(lines) if any(_RESOURCE.match(line.strip()) for line in lines) else _read_short(lines)
    )
    if not printed.resources:
        raise NotUnderstood("no resource is in it; give what `lcdstatus` or `lcdstatus -e` prints, all of it")
    _find_here(printed, here)
    return printed


def _read_detailed(lines: Iterable[str]) -> Printed:
    printed, resource = Printed(), LifekeeperResource("", "", "")
    for line in map(str.strip, lines):
        if found := _RESOURCE.match(line):
            new = LifekeeperResource(found["tag"], found["id"], found["type"])
            resource = printed.resources.setdefault(
                new.tag, new
            )  # a common child may stand under each parent
        elif found := _CHILDREN.match(line):
            resource.depends_on += [tag for tag in re.split(r"[\s,]+", found["tags"]) if tag]
        elif found := _HERE.match(line):
            resource.priorities[""] = int(found["priority"])
        elif found := _THERE.match(line):
            resource.priorities[found["machine"]] = int(found["priority"])
        elif found := _PATH.match(line):
            printed.paths.append(_path(found))
        elif found := _MACHINE.match(line):
            printed.machines.append(found["machine"])
        elif found := _STRATEGY.search(line):
            printed.shutdown = found["strategy"]
    return printed


def _read_short(lines: Iterable[str]) -> Printed:
    printed, local, above = (
        Printed(),
        False,
        list[tuple[int, str]](),
    )  # the tags above this one, and where they stand
    for line in lines:
        if line.split()[:2] in (["LOCAL", "TAG"], ["BACKUP", "TAG"]):
            local, above = line.startswith("LOCAL"), []
        elif found := _ROW_OF_PATH.match(line):
            printed.paths.append(_path(found))
        elif found := _ROW.match(line):
            tag, column = found["tag"], found.start("tag")
            while above and above[-1][0] >= column:
                above.pop()
            if above:
                printed.resources[above[-1][1]].depends_on.append(tag)
            above.append((column, tag))
            resource = printed.resources.setdefault(tag, LifekeeperResource(tag, found["id"] or tag, ""))
            resource.type = _guess(resource)
            if local:
                printed.here = found["first"]
            _order(resource, found, local=local)
    return printed


def _order(resource: LifekeeperResource, row: re.Match[str], *, local: bool) -> None:
    """Which machines may run it, the primary one first, as far as one row tells."""
    priority = int(row["priority"]) if row["priority"].isdigit() else 1
    resource.priorities.setdefault("", priority)
    if not local and row["first"].strip("-"):  # dashes: there is no further one
        resource.priorities.setdefault(row["first"], priority + 1)
    resource.priorities[row["primary"]] = 0


def _path(found: re.Match[str]) -> Path:
    here, _, there = found["addresses"].partition("/")
    if found["type"] == "TCP":
        return Path(found["machine"], "TCP", here, there)
    return Path(found["machine"], found["type"], found["addresses"], "")


def _guess(resource: LifekeeperResource) -> str:
    """A resource's type, by LifeKeeper's own names, from how it names what it creates."""
    for start, kind in (("datarep", "netraid"), ("device", "device"), ("disk", "disk"), ("ec2", "ec2")):
        if resource.tag.startswith(start):
            return kind
    if address(resource.id):
        return "ip"
    return "filesys" if resource.id.startswith("/") else ""


def address(text: str) -> str:
    """The IP address in a resource's id, such as IP-10.1.0.10; empty if there is none."""
    try:
        return str(ip_address(text.removeprefix("IP-")))
    except ValueError:
        return ""


def _find_here(printed: Printed, given: str) -> None:
    """Name the machine that printed it, and all of them."""
    others = dict.fromkeys(path.machine for path in printed.paths)
    named = dict.fromkeys(
        [
            *printed.machines,
            *(name for each in printed.resources.values() for name in each.priorities if name),
        ]
    )
    left = [name for name in named if name not in others]
    printed.here = given or printed.here or (left[0] if len(left) == 1 else "")
    if not printed.here:
        raise NotUnderstood("it doesn't say which machine printed it; name that machine: --node NODE")
    for resource in printed.resources.values():
        local = resource.priorities.pop("", 1)
        resource.priorities.setdefault(printed.here, local)
    printed.machines = list(dict.fromkeys([printed.here, *others, *named]))
    if len(printed.machines) < 2:
        raise NotUnderstood("it names one machine only; print it while LifeKeeper has its comm paths")
