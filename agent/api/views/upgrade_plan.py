"""An upgrade of the whole cluster, node by node: the commands, and what becomes of the services meanwhile.

Keeps: who runs nothing comes first. So a new version that doesn't work here is noticed on a standby.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from msgspec import structs

from agent.api.reports import NodeView, PlannedHierarchy, PlanReport, PlanStep, StatusReport, UpgradeStep
from agent.core.ids import NodeId
from agent.plan.incidents import AgentStops
from agent.plan.outcome import Course
from agent.services.what_if import Planning

_VERSION = re.compile(r"kagemusha[_-](?P<version>.+?)-\d+\+py")  # of a package's file
PRESENT = {"self", "alive"}
UNWATCHED = (
    "While a node's agent is being replaced, what runs there isn't watched, and no other node takes it over."
)


def upgrade_steps(status: StatusReport, package: str) -> Iterator[UpgradeStep]:
    """What to do on each node, in that order."""
    runs = {
        node.name: [each.name for each in status.hierarchies if each.owner == node.name]
        for node in status.nodes
    }
    rpm = package.endswith(".rpm")
    place = package if "/" in package else f"./{package}"
    commands = [f"{'dnf' if rpm else 'apt'} install {place}", "kage status"]
    if any(resource.replicated for each in status.hierarchies for resource in each.resources):
        commands.append("kage mirror status")
    for node in sorted(status.nodes, key=lambda node: len(runs[node.name])):
        why_not = ""
        if node.standing not in PRESENT:
            why_not = "its agent doesn't answer: upgrade it when it is back"
        elif _has(node, package):
            why_not = "it has this version"
        yield UpgradeStep(
            node=node.name,
            version=node.version,
            runs=runs[node.name],
            commands=[] if why_not else commands,
            why_not=why_not,
        )


def _has(node: NodeView, package: str) -> bool:
    """Is the package's version, written as dpkg and rpm sort it, the one that the node runs?"""
    found = _VERSION.search(package)
    return found is not None and found["version"].replace("~", "") == node.version.replace(".dev", "dev")


def to_settle(status: StatusReport, notes: Collection[str]) -> list[str]:
    """Without what the configuration is warned of: that stays so, and is in nobody's way."""
    return [f"first settle this: {each}" for each in status.warnings if each not in notes]


async def plan_upgrade(
    planning: Planning, package: str, status: StatusReport, notes: Collection[str]
) -> PlanReport:
    """What becomes of every service while its nodes get the package; raises LookupError."""
    bars, at_ms = list[PlanStep](), 0
    left_out, worst = list[str](), dict[str, Course]()
    for step in upgrade_steps(status, package):
        if step.why_not:
            left_out.append(f"{step.node} is left out: {step.why_not}")
            continue
        node = NodeId(step.node)
        rehearsed = await planning.foresee(AgentStops(node))
        away = rehearsed.lengths.away(node)
        bar = PlanStep(name=f"upgrade {node}", start_ms=at_ms, length_ms=away.ms, node=node)
        bars.append(structs.replace(bar, measured=away.times))
        at_ms += away.ms
        for each in rehearsed.courses:
            worst[each.hierarchy.name] = max(worst.get(each.hierarchy.name, each), each, key=_harm)
    hierarchies = [
        PlannedHierarchy(
            hierarchy=name,
            before=each.before,
            after=each.after,
            out_ms=each.out_ms,
            why_not=each.why_not,
            steps=[bar for bar in bars if bar.node in each.hierarchy.nodes],
        )
        for name, each in worst.items()
    ]
    remarks = [*to_settle(status, notes), *left_out, *([UNWATCHED] if bars else [])]
    return PlanReport(event="upgrade", name=package, hierarchies=hierarchies, remarks=remarks)


def _harm(course: Course) -> tuple[bool, int]:
    return course.before is not None and course.after is None, course.out_ms
