"""Preflight checks of resources against this host, such as whether their scripts, devices and units exist.

Invariants:
- The checks change nothing on the host.
- A check that raises an exception or times out yields an uncertain finding, which blocks no change.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from agent.aws.timeouts import CALLS_PER_ACTION, GROWTH, time_budget
from agent.config.errors import Problem
from agent.config.model import AwsSetup, Config
from agent.config.toml.positions import KeyPath, find_lines, show_key
from agent.core.ids import NodeId, Tag
from agent.core.model import Cluster, Thing
from agent.executor.probe import NO_PROBES, Probe
from recovery_kits.contract import Finding, Kit, KitError, Part

CHECK_TIMEOUT_S = 5.0  # The timeout per resource. It is short because an operator waits for the result.
MAX_CHECK_S = 55.0  # The API's clients wait longer than this for a request that checks access to AWS.
CHECK_ATTEMPTS = 3  # The timeouts double after each attempt that times out.
# The changes that AWS offers no dry run for. Their kits can only show that they may read the same objects.
ACTIONS_WITHOUT_DRY_RUN = frozenset(
    {
        "ec2:AssignPrivateIpAddresses",
        "elasticloadbalancing:DeregisterTargets",
        "elasticloadbalancing:RegisterTargets",
        "route53:ChangeResourceRecordSets",
    }
)

_log = logging.getLogger(__name__)


def check_timeout_s(aws: AwsSetup) -> float:
    """Return the time limit of an access check, in which each call may take twice the read timeout."""
    call_s = (aws.connect_timeout_ms + GROWTH * aws.read_timeout_ms) / 1_000
    return min(max(CALLS_PER_ACTION * call_s, CHECK_TIMEOUT_S), MAX_CHECK_S)


async def check_access(
    check: Callable[[], Awaitable[list[Finding]]], aws: AwsSetup, limit_s: float | None = None
) -> list[Finding]:
    """Run a check that may call AWS, and repeat it with longer timeouts while its calls time out.

    Raise TimeoutError if the attempts take longer than `limit_s`, which defaults to `check_timeout_s`.
    """
    limit_s, clock = limit_s or check_timeout_s(aws), asyncio.get_running_loop().time
    deadline_s, call_s = clock() + limit_s, min(aws.connect_timeout_ms, aws.read_timeout_ms) / 1_000
    async with asyncio.timeout_at(deadline_s):
        with time_budget(limit_s, calls=2):
            for _ in range(CHECK_ATTEMPTS - 1):
                started_s = clock()
                findings = await check()
                problems = [finding for finding in findings if finding.access and not finding.note]
                # Longer timeouts change neither a denial nor an error that was returned promptly.
                is_inconclusive = bool(problems) and not any(finding.certain for finding in problems)
                if not (is_inconclusive and started_s + call_s <= clock() < deadline_s - call_s):
                    return findings
            return await check()


def with_location(config: Config, node: NodeId, tag: Tag, finding: Finding) -> Finding:
    """Prefix the problem of a resource's finding with the file and line of its `key`, if it has one."""
    if not finding.key:
        return finding
    lines = find_lines(config.text)
    tables = [where for where in lines if where[2:] == ("resource", tag)]
    # A node's override takes precedence over the resource's own table.
    prefixes: list[KeyPath] = [*((*table, "node", node) for table in tables), *tables, ()]
    for prefix in prefixes:
        if (where := (*prefix, *finding.key)) in lines:
            problem = Problem(lines[where], show_key(where), finding.problem)
            return replace(finding, problem=problem.text(config.source))
    return finding


async def preflight_errors(
    cluster: Cluster,
    kits: Mapping[Tag, Kit[Any]],
    tags: Collection[Tag],
    active: Collection[Tag],
    *,
    probes: Mapping[Tag, Probe] = NO_PROBES,
    locate: Callable[[Tag, Finding], Finding] = lambda _tag, finding: finding,
) -> list[str]:
    """Return one message for each problem that would keep the resources `tags` from working on this host.

    `active` lists the resources that are in service on this node. `locate` is a partial `with_location`.
    """
    found = [
        *await blocking_findings(cluster, kits, tags, active, probes=probes),
        *await find_alias_conflicts(kits, tags),
    ]
    return [f"{tag}: {locate(tag, finding).problem} ({finding.remedy})" for tag, finding in found]


async def blocking_findings(
    cluster: Cluster,
    kits: Mapping[Tag, Kit[Any]],
    tags: Collection[Tag],
    active: Collection[Tag],
    *,
    probes: Mapping[Tag, Probe] = NO_PROBES,
) -> list[tuple[Tag, Finding]]:
    """Validate the resources `tags` and their `probes`, and return the findings that block an action."""
    found = await validation_findings(cluster, kits, tags, active, probes=probes)
    return [(tag, finding) for tag, finding in found if finding.certain and not finding.note]


async def validation_findings(
    cluster: Cluster,
    kits: Mapping[Tag, Kit[Any]],
    tags: Collection[Tag],
    active: Collection[Tag],
    *,
    probes: Mapping[Tag, Probe] = NO_PROBES,
    aws: AwsSetup | None = None,
) -> list[tuple[Tag, Finding]]:
    """Validate the resources `tags` and their `probes`, and return the certain and the uncertain findings.

    Omit findings about anything that an inactive dependency provides, such as a script on a filesystem that
    is not mounted on this node. No dependency provides access to AWS. The only notes in the result are
    those about access that remains unproved. With `aws`, the checks that call AWS use `check_access`.
    """
    local_tags = [tag for tag in tags if tag in kits]
    found = await asyncio.gather(*(_validate(tag, kits[tag], probes.get(tag), aws) for tag in local_tags))
    return [
        (tag, finding)
        for tag, tag_findings in zip(local_tags, found, strict=True)
        for finding in tag_findings
        if finding.access
        or unavailable_parts(cluster, kits, tag, active).isdisjoint(
            [finding.of] if finding.of else kits[tag].looks_at
        )
    ]


async def find_alias_conflicts(
    kits: Mapping[Tag, Kit[Any]], tags: Collection[Tag]
) -> list[tuple[Tag, Finding]]:
    """Return a finding for each resource in `tags` that manages the same object as another resource.

    This detects aliases that only the host can resolve, such as two paths to one device.
    """
    objects_by_tag = dict(
        zip(kits, await asyncio.gather(*map(_managed_objects, kits, kits.values())), strict=True)
    )
    holders, found = dict[Thing, Tag](), list[tuple[Tag, Finding]]()
    for tag in sorted(kits, key=lambda other: other in tags):  # Existing resources claim their objects first.
        for managed in objects_by_tag[tag]:
            holder = holders.setdefault(managed, tag)
            if holder != tag and tag in tags:
                problem = f"the resource {holder} already uses {managed.name} under another name"
                found.append((tag, Finding(problem, "correct or delete one of the two resources")))
    return found


def unproved_access(kit: Kit[Any]) -> list[Finding]:
    """Return a note if a takeover of the resource needs permissions that no dry run can prove."""
    permissions = kit.permissions(kit.parameters) if kit.aws_services else ()
    actions = ACTIONS_WITHOUT_DRY_RUN & {action for needed in permissions for action in needed.actions}
    problem = f"only read access is verified, because AWS has no dry run for {' or '.join(sorted(actions))}"
    return [Finding(problem, "prove the permission with a switchover", note=True)] if actions else []


def unavailable_parts(
    cluster: Cluster, kits: Mapping[Tag, Kit[Any]], tag: Tag, active: Collection[Tag]
) -> set[Part]:
    """Return the parts of the host that a resource's inactive dependencies would provide.

    For example, a script may be missing only because its filesystem is mounted on another node.
    """
    return {
        part
        for dependency in dependencies_of(cluster, tag)
        if dependency not in active
        for part in kits[dependency].brings
    }


def dependencies_of(cluster: Cluster, tag: Tag) -> set[Tag]:
    """Return the direct and transitive dependencies of a resource."""
    spec = next(
        spec for spec in cluster.hierarchies if any(resource.tag == tag for resource in spec.resources)
    )
    depends_on = {resource.tag: resource.depends_on for resource in spec.resources}
    found, todo = set[Tag](), [tag]
    while todo:
        new = set(depends_on[todo.pop()]) - found
        found |= new
        todo += new
    return found


async def _managed_objects(tag: Tag, kit: Kit[Any]) -> Sequence[Thing]:
    """Return the objects that a resource manages under their host-specific names, or none if that fails."""
    if type(kit).touches_here is Kit.touches_here:
        # The names are the same on every host, so agent.config.resolve.conflicts has compared them.
        return ()
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            return await kit.touches_here()
    except (KitError, TimeoutError):
        return ()
    except (Exception, SystemExit) as error:  # noqa: BLE001 (a kit must not end the agent)
        _log.warning(
            "Cannot check the resource %s for conflicts with other resources: %s: %s",
            tag,
            type(error).__name__,
            error,
        )
        return ()


async def _validate(tag: Tag, kit: Kit[Any], probe: Probe | None, aws: AwsSetup | None) -> list[Finding]:
    async def check() -> list[Finding]:
        findings = [*await kit.validate(), *(await probe.validate() if probe else ())]
        return [finding for finding in findings if finding.access or not finding.note]

    try:
        if aws is not None and kit.aws_services:
            return await check_access(check, aws)
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            return await check()
    except (KitError, TimeoutError) as error:
        reason = str(error) or "the check timed out"
        _log.info("Cannot validate the resource %s on this host: %s", tag, reason)
    except (Exception, SystemExit) as error:  # noqa: BLE001 (a kit must not end the agent)
        reason = f"{type(error).__name__}: {error}"
        _log.warning("Cannot validate the resource %s on this host: %s", tag, reason)
    problem, calls_aws = f"cannot validate the resource: {reason}", bool(kit.aws_services)
    return [Finding(problem, "run kage check on the node", certain=False, access=calls_aws)]
