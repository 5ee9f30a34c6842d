"""Plans a rolling upgrade of the cluster: the commands for each node and the effect on the services.

Invariants:
- Nodes that own no hierarchy are upgraded first, so that a faulty new version is noticed on a standby.
- No node gets commands if they would mix releases that cannot work together.
"""

import re
from collections.abc import Collection, Iterator

from msgspec import structs

from agent.api.reports import NodeView, PlannedHierarchy, PlanReport, PlanStep, StatusReport, UpgradeStep
from agent.config.additions import RELEASED_VERSIONS
from agent.core.ids import NodeId
from agent.core.protocol_version import OLDEST_SUPPORTED_VERSION
from agent.plan.incidents import AgentStops
from agent.plan.outcome import HierarchyOutcome
from agent.services.what_if import IncidentSimulator
from agent.system.manual import page

_PACKAGE_NAME = re.compile(r"kagemusha[_-](?P<version>.+?)-(?P<build>\d{1,18})\+py")
# The major and minor number of the oldest release that a cluster may mix with this one.
OLDEST_SUPPORTED_RELEASE = min(
    release for release, version in RELEASED_VERSIONS.items() if version >= OLDEST_SUPPORTED_VERSION
)
REACHABLE = {"self", "alive"}
UNMONITORED_REMARK = (
    "While a node's agent is being upgraded, its services are not monitored and do not fail over."
)


def upgrade_steps(status: StatusReport, package: str) -> Iterator[UpgradeStep]:
    """Yield the upgrade step for each node, starting with the nodes that own the fewest hierarchies."""
    runs = {
        node.name: [hierarchy.name for hierarchy in status.hierarchies if hierarchy.owner == node.name]
        for node in status.nodes
    }
    checks = ["kage status"]
    if any(resource.replicated for hierarchy in status.hierarchies for resource in hierarchy.resources):
        checks.append("kage mirror status")
    is_refused = bool(explain_refusal(status, package))
    for node in sorted(status.nodes, key=lambda node: len(runs[node.name])):
        skip_reason = ""
        if is_refused:
            skip_reason = "the cluster cannot change to this package node by node"
        elif node.standing not in REACHABLE:
            skip_reason = "the node's agent is unreachable; upgrade the node when it is back"
        elif _compare_builds(node, package) == 0:
            skip_reason = "the node already runs this version"
        yield UpgradeStep(
            node=node.name,
            version=node.version,
            build=node.build,
            runs=runs[node.name],
            commands=[] if skip_reason else _commands(node, package, checks),
            why_not=skip_reason,
        )


def explain_refusal(status: StatusReport, package: str) -> list[str]:
    """Return why the cluster cannot change to `package` node by node, and what to do instead. Else return [].

    Only running agents count, as in the package's own check.
    """
    oldest, target = format_release(OLDEST_SUPPORTED_RELEASE), package_release(package)[:2]
    running = {
        node.name: parse_release(node.version)[:2] for node in status.nodes if node.standing in REACHABLE
    }
    if () < target < OLDEST_SUPPORTED_RELEASE:
        if all(release <= OLDEST_SUPPORTED_RELEASE for release in running.values()):
            return []
        reason = f"This cluster cannot be downgraded node by node to a release before {oldest}."
        return [
            reason,
            f"Downgrade every node to {oldest} first, and then follow the manual of that release.",
        ]
    older = [name for name, release in running.items() if () < release < OLDEST_SUPPORTED_RELEASE]
    if not older or target == OLDEST_SUPPORTED_RELEASE:
        return []
    names, manual = ", ".join(older), page("docs/how-to/upgrade.md")
    return [
        f"This cluster cannot be upgraded node by node, because a release before {oldest} runs on {names}.",
        f"Way 1: Upgrade every node and worker to {oldest}, one at a time. Then repeat this plan.",
        "Way 2: Stop ALL agents, install the package on every node and worker, and then start the agents.",
        "For way 2, if a node is older than 0.3.0, first stop the services and reboot.",
        f'See "Upgrade an older cluster" in {manual}, also for the required actions.',
    ]


def format_release(release: tuple[int, ...]) -> str:
    """Return a release as text, such as "0.7.0" for (0, 7)."""
    return ".".join(map(str, (*release, 0)[:3]))


def package_release(package: str) -> tuple[int, ...]:
    """Return the release in a package's file name, such as (0, 3, 0), or () if the name has none."""
    match = _PACKAGE_NAME.search(package.rpartition("/")[2])
    return parse_release(match["version"]) if match else ()


def parse_release(version: str) -> tuple[int, ...]:
    """Return the release of a version, such as (0, 7, 0), or () if it is unknown.

    A development build counts as the release that it precedes.
    """
    numbers = re.match(r"(\d{1,9})\.(\d{1,9})(?:\.(\d{1,9}))?", version)
    return tuple(map(int, numbers.groups("0"))) if numbers else ()


def _commands(node: NodeView, package: str, checks: list[str]) -> list[str]:
    # apt would read dist/FILE as the package "dist" from the release FILE.
    path = package if package.startswith(("/", "./", "../", "~")) or "://" in package else f"./{package}"
    release = package_release(package)
    is_downgrade = () < release < parse_release(node.version) or (_compare_builds(node, package) or 0) < 0
    apt = "apt install --allow-downgrades" if is_downgrade else "apt install"
    install = f"{'dnf install' if package.endswith('.rpm') else apt} {path}"
    # An older agent may load a setting with which it cannot start a resource.
    return [install, *checks, "kage ready"] if is_downgrade else [install, *checks]


def _compare_builds(node: NodeView, package: str) -> int | None:
    """Return the package's build number minus the node's, or None unless both have the same version.

    The result is 0 for a node that reports no build. The file name spells pre-release versions with "~", so
    that dpkg and rpm sort them correctly.
    """
    match = _PACKAGE_NAME.search(package.rpartition("/")[2])
    if match is None or match["version"].replace("~", "") != node.version.replace(".dev", "dev"):
        return None
    return int(match["build"]) - node.build if node.build else 0


def upgrade_blockers(status: StatusReport, notes: Collection[str]) -> list[str]:
    """Return the status warnings that should be resolved before an upgrade.

    The configuration's `notes` are excluded, because they are permanent and do not affect an upgrade.
    """
    return [f"Resolve before upgrading: {warning}" for warning in status.warnings if warning not in notes]


async def plan_upgrade(
    planner: IncidentSimulator, package: str, status: StatusReport, notes: Collection[str]
) -> PlanReport:
    """Predict the effect of a rolling upgrade on each hierarchy, by simulating each node's agent restart.

    The worst outcome of each hierarchy is reported. Raise `LookupError` if the state needed for the
    simulation is unavailable.
    """
    bars, at_ms = list[PlanStep](), 0
    skipped, worst = list[str](), dict[str, HierarchyOutcome]()
    for step in upgrade_steps(status, package):
        if step.why_not:
            skipped.append(f"{step.node} is skipped: {step.why_not}")
            continue
        node = NodeId(step.node)
        simulation = await planner.simulate(AgentStops(node))
        downtime = simulation.durations.estimate_downtime(node)
        bar = PlanStep(name=f"upgrade {node}", start_ms=at_ms, length_ms=downtime.ms, node=node)
        bars.append(structs.replace(bar, measured=downtime.sample_count))
        at_ms += downtime.ms
        for course in simulation.courses:
            worst[course.hierarchy.name] = max(worst.get(course.hierarchy.name, course), course, key=_impact)
    hierarchies = [
        PlannedHierarchy(
            hierarchy=name,
            before=course.before,
            after=course.after,
            out_ms=course.downtime_ms,
            why_not=course.outage_reason,
            steps=[bar for bar in bars if bar.node in course.hierarchy.nodes],
        )
        for name, course in worst.items()
    ]
    remarks = [*explain_refusal(status, package), *upgrade_blockers(status, notes), *skipped]
    if bars:
        remarks.append(UNMONITORED_REMARK)
    return PlanReport(event="upgrade", name=package, hierarchies=hierarchies, remarks=remarks)


def _impact(course: HierarchyOutcome) -> tuple[bool, int]:
    return course.before is not None and course.after is None, course.downtime_ms
