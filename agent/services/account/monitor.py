"""Periodically repeats the account checks of `kage check` and `kage doctor`, and reports drift as conditions.

Invariants:
- A check changes nothing in the account, and stops or moves nothing.
- A check that AWS denies or does not answer ends no condition.
- The permission to read the security groups is optional, so its absence is no condition.
"""

import asyncio
import logging
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from agent.aws.rate_limit import TokenBucket
from agent.aws.session import omitting_dry_runs
from agent.core.effects import Kind
from agent.core.ids import HierarchyId, Tag
from agent.core.text.phrases import message
from agent.doctor.collect import describe_own_groups
from agent.doctor.contract import FactUnavailableError
from agent.doctor.networks import find_blocked_flows
from agent.executor.starts.preflight import provider_of
from agent.runtime.context import ServiceContext
from agent.services.account.budget import BUDGET, DENIAL_REMEDIES, BudgetedSession
from agent.services.account.client_subnets import ClientSubnetMonitor
from recovery_kits.aws.account_kit import AccountKit
from recovery_kits.contract import Aws, Finding, Kit

INTERVAL_S = 45.0
DENIED_INTERVAL_S = (
    3_600.0  # For a role that has never read the security groups. CloudTrail logs each denial.
)
MAX_LISTED = 4  # The number of blocked flows or of resources that one condition names.
SECURITY_GROUPS = "security groups"  # No resource can have this tag.

_log = logging.getLogger(__name__)


class AccountMonitor:
    """Checks the settings of the AWS account that this node needs as an owner or as a standby."""

    def __init__(
        self,
        context: ServiceContext,
        aws: Aws,
        get_kits: Callable[[], Mapping[Tag, Kit[Any]]],
        *,
        recheck_readiness: Callable[[HierarchyId], None],
        report_obstacles: Callable[[Sequence[Finding]], None],
        is_probed: Callable[[HierarchyId], bool] = lambda _name: False,
    ) -> None:
        self._context, self._aws, self._get_kits = context, aws, get_kits
        self._recheck_readiness, self._bucket = recheck_readiness, TokenBucket(BUDGET)
        self._report_obstacles, self._is_probed = report_obstacles, is_probed
        # The problems of each resource and of the security groups. The remedy identifies a problem, because
        # AWS words a denial differently each time.
        self._problems = dict[str, dict[str, str]]()
        self._reported = dict[str, str]()  # The problem of each active condition, by its subject.
        self._groups_due_s, self._groups_error = 0.0, ""
        self._subnets = ClientSubnetMonitor(context, get_kits)

    async def run(self) -> None:
        """Check the account until cancelled."""
        started_s = time.monotonic()
        await self._subnets.publish()
        while True:
            await asyncio.sleep(started_s + INTERVAL_S - time.monotonic())
            started_s = time.monotonic()
            await self.check()

    async def check(self) -> None:
        """Run one round of checks, and update the conditions after each."""
        config, kits = self._context.config, self._get_kits()
        aws = BudgetedSession(self._aws, self._bucket)
        audited = {
            resource.tag: (spec.name, kit)
            for spec in config.cluster.hierarchies
            for resource in spec.resources
            if resource.check_interval_ms and isinstance(kit := kits.get(resource.tag), AccountKit)
        }
        is_on_ec2 = any(kit.aws_services for kit in kits.values())
        sources = {*audited, SECURITY_GROUPS} if is_on_ec2 else set[str]()
        self._problems = {source: found for source, found in self._problems.items() if source in sources}
        if sources and time.monotonic() >= self._groups_due_s:
            await self._check_security_groups(aws)
        self._publish()
        # Unlike drift, an obstacle needs evidence from the latest round.
        obstacles = list[tuple[HierarchyId, Finding]]()
        for tag, (hierarchy, kit) in audited.items():
            await asyncio.sleep(0)  # An audit does not yield if all its responses are shared.
            active = set(self._context.cluster.resources_in_service())
            with omitting_dry_runs(enabled=config.aws.dry_runs == "on-demand"):
                findings = await kit.audit(aws)
            active.intersection_update(self._context.cluster.resources_in_service())
            findings = [
                finding
                for finding in findings
                if not finding.note and not provider_of(config.cluster, kits, tag, finding, active=active)
            ]
            # A standby's fault may have been repaired by the time that the resource moves here.
            obstacles += [(hierarchy, found) for found in findings if found.unreachable and tag in active]
            if self._get_kits().get(tag) is kit and self._record(tag, findings):
                self._recheck_readiness(hierarchy)
                self._publish()
        self._publish_obstacles(obstacles)
        await self._subnets.check(aws, lambda: BudgetedSession(self._aws, self._bucket))

    def _publish_obstacles(self, obstacles: Sequence[tuple[HierarchyId, Finding]]) -> None:
        """Fail the client paths behind the obstacles, and report the hierarchies that have no such path."""
        self._report_obstacles([finding for _, finding in obstacles])
        context = self._context
        unprobed = {name: finding for name, finding in obstacles if not self._is_probed(name)}
        context.conditions.retain(Kind.CLIENTS_CUT_OFF, unprobed)
        for name, finding in unprobed.items():
            text = message("clients-cut-off", name=name, node=context.me, why=finding.problem)
            context.conditions.set(Kind.CLIENTS_CUT_OFF, name, text, hierarchy=name)

    def _record(self, tag: Tag, findings: Sequence[Finding]) -> bool:
        """Store the findings of a resource, and return whether its set of problems has changed."""
        before = self._problems.get(tag, {})
        found = {finding.remedy: finding.problem for finding in findings if finding.certain}
        is_complete = DENIAL_REMEDIES.isdisjoint(found) and all(finding.certain for finding in findings)
        self._problems[tag] = found if is_complete else before | found
        return self._problems[tag].keys() != before.keys()

    async def _check_security_groups(self, aws: Aws) -> None:
        config, me = self._context.config, self._context.me
        addresses = [address for path in config.paths for address in path.addresses.values()]
        try:
            interfaces, groups = await describe_own_groups(aws, addresses)
        except FactUnavailableError as error:
            if error.remedy in DENIAL_REMEDIES and SECURITY_GROUPS not in self._problems:
                self._groups_due_s = time.monotonic() + DENIED_INTERVAL_S
            if not self._groups_error:
                _log.info("Cannot check the security groups for drift: %s (%s)", error.reason, error.remedy)
            self._groups_error = error.reason
            return
        blocked = list(find_blocked_flows(config, me, interfaces, groups=groups))
        problem = "; ".join(verdict.text for verdict in blocked[:MAX_LISTED])
        remedy = "; ".join(verdict.remedy for verdict in blocked[:MAX_LISTED])
        if len(blocked) > MAX_LISTED:
            problem += f"; `kage doctor` lists {len(blocked) - MAX_LISTED} more"
        self._problems[SECURITY_GROUPS], self._groups_error = {remedy: problem} if blocked else {}, ""

    def _publish(self) -> None:
        """Keep one condition for each remedy, however many resources need it."""
        conditions, node, sources = self._context.conditions, self._context.me, dict[str, list[str]]()
        for source, problems in self._problems.items():
            for remedy in problems:
                sources.setdefault(remedy, []).append(source)
        previous, self._reported = self._reported, {}
        for remedy, names in sources.items():
            subject = SECURITY_GROUPS if SECURITY_GROUPS in names else f"{zlib.crc32(remedy.encode()):08x}"
            problem = self._reported[subject] = self._problems[names[0]][remedy]
            what = ", ".join(names[:MAX_LISTED]) + ", …" * (len(names) > MAX_LISTED)
            text = message("account-drift", what=what, node=node, why=problem, remedy=remedy)
            conditions.set(Kind.ACCOUNT_DRIFT, subject, text)
        for subject in previous.keys() - self._reported.keys():
            conditions.clear(Kind.ACCOUNT_DRIFT, subject, message("account-ok", why=previous[subject]))
