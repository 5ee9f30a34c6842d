"""Read-only facade through which the API gets its reports about the running agent."""

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.api.lookup import find_hierarchy
from agent.api.reports import (
    ConfigReport,
    ConsoleReport,
    Counters,
    EventView,
    PlanReport,
    PlanWanted,
    ReadyView,
    RefusedView,
    SourceView,
    StatusReport,
    TimelineReport,
    TimelinesReport,
)
from agent.api.reports.balancers import BALANCERS
from agent.api.reports.commands import BystandersReport
from agent.api.reports.plans import InterruptionView, TakenAddressView
from agent.api.reports.pools import MonitoringStatus
from agent.api.reports.readiness_checks import CHECKS, CheckId, identify
from agent.api.reports.topology import TopologyReport
from agent.comm.rpc import PeerUnavailableError
from agent.config.aws_setup import find_setup_command
from agent.config.model import Config
from agent.config.redaction import resource_parameters
from agent.config.resolve.workers import is_worker
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.locations import in_service
from agent.core.policy.conditions import may_be_clone
from agent.core.text.output import join_output
from agent.executor.checks.check_runner import MAX_CHECK_S
from agent.health.history.timeline import RELEASE_KINDS, Releases, build_all_timelines, timelines
from agent.health.standby import describe_unready, standbys_of
from agent.plan.outcome import HierarchyOutcome
from agent.readiness.checker import PEER_CHECK_TIMEOUT_S, StandbyCheck
from agent.readiness.store_check import unwritable_voters
from agent.reconfig.rejected_file import FileRejection
from agent.reconfig.validation import ConfigRejectedError
from agent.runtime.notice_replication import NodeSource
from agent.server.views.bystanders import bystanders_report
from agent.server.views.cluster import hierarchy_view, node_view
from agent.server.views.console import console_report
from agent.server.views.events import event_view, event_views, source_view
from agent.server.views.output import conceal_hierarchy, reveal_condition, reveal_hierarchy, reveal_readiness
from agent.server.views.plan import (
    interruption_views,
    plan_report,
    refused_change,
    to_incident,
    with_bystanders,
    with_client_impact,
    with_obstacles,
    with_readiness,
)
from agent.server.views.quorum import VoteForecast, arbiter_view, forecast_change, forecast_departure
from agent.server.views.readiness import ready_view
from agent.server.views.readiness_notes import with_searched_notes
from agent.server.views.services import Services
from agent.server.views.source import ReportSource
from agent.server.views.topology import topology_report
from agent.server.views.upgrade_plan import plan_upgrade
from agent.server.views.warnings import status_conditions, status_warnings
from agent.system.clock import boottime_ms
from agent.system.timeslice import run_in_slices


class ClusterHistory(NamedTuple):
    """The event logs of the cluster's nodes, with a description of how complete each log is."""

    events: Mapping[str, Sequence[EventView]]  # By node, oldest first.
    nodes: list[SourceView]


class Facade:
    """Read-only builder of the API's reports from the core's state, the comm layer and the services."""

    def __init__(self, agent: ReportSource, services: Services) -> None:
        self._agent, self._services = agent, services

    def status(self, *, with_output: bool = False) -> StatusReport:
        """Return the current cluster status as seen by this node.

        Here and in the other reports, `with_output` adds the output of applications, scripts and checks to
        the sentences. Such a report is only for an operator.
        """
        agent, node = self._agent, self._agent.node
        cluster, counters = node.state.cluster, agent.comm.counters()
        arbiter = arbiter_view(agent, node, self._services.collision_detector)
        conditions = status_conditions(agent, self._services, arbiter)
        conditions = list(map(reveal_condition, conditions)) if with_output else conditions
        unwritable = unwritable_voters([*conditions, *self._services.conditions.last_collected()])
        operations = agent.list_operations()
        # A verdict shows the operation on any hierarchy that is configured.
        unlisted = [record.refusal for record in operations if record.hierarchy not in node.context.machines]
        hierarchies = [hierarchy_view(agent, node, spec, unwritable) for spec in cluster.hierarchies]
        diagnoses = self._services.diagnosis.shared.list_all() if self._services.diagnosis else []
        return StatusReport(
            cluster=cluster.name,
            node=agent.me,
            version=agent.version,
            config_digest=agent.config.digest,
            config_text_digest=agent.config.text_digest,
            quorum=cluster.quorum.value,
            time=time.time(),
            warnings=[*unlisted, *status_warnings(conditions, agent.config.notes)],
            operations=operations,
            conditions=conditions,
            nodes=[node_view(agent, node, name) for name in cluster.nodes],
            hierarchies=list(map(reveal_hierarchy if with_output else conceal_hierarchy, hierarchies)),
            arbiter=arbiter,
            departing=node.state.departing and (node.state.leave is None or node.state.leave.failed is None),
            removed_by=node.state.quorum.removal.peer if node.state.quorum.removal is not None else "",
            may_be_clone=may_be_clone(node.context),
            protocol_version=node.context.protocol_version,
            counters=Counters(
                heartbeats_sent=counters.heartbeats_sent,
                heartbeats_heard=counters.heartbeats_heard,
                dropped={str(reason): count for reason, count in counters.dropped.items()},
            ),
            config_refused=_refused_view(
                agent.config.source, self._services.reloader.rejection, with_output=with_output
            ),
            keys_refused=_refused_view(agent.config.key_file, self._services.reloader.key_file.rejection),
            pools=[str(pool.name) for pool in agent.config.pools],
            workers=[] if is_worker(agent.me, agent.config) else [*agent.config.guests],
            notes=list(agent.config.notes),
            breaches=[policy for policy in self.watched().policies if policy.breached],
            closing_rules=_closing_rules(agent.config),
            filesystems=self._services.space.views() if self._services.space is not None else [],
            diagnoses=[cause.reveal() if with_output else cause.conceal() for cause in diagnoses],
            aws_setup_command=find_setup_command(agent.config),
            separates_output=True,
        )

    def changes(self) -> object:
        """Return a cheap token for change detection.

        The token changes whenever any node's state report gets a new revision or a new cause, or this node
        logs a new event or activates another text of the configuration.
        """
        state, newest = self._agent.node.state, self._agent.notices.newest(1, 0)
        reports = (state.published, *(peer.report for peer in state.peers.values()))
        revisions = [report.revision for report in reports if report is not None]
        if self._services.diagnosis is not None:
            revisions.append(self._services.diagnosis.shared.changes)
        return revisions, [notice.id for notice in newest], self._agent.config.text_digest

    async def events(self, limit: int, after: int, *, with_output: bool = False) -> list[EventView]:
        """Return this node's newest `limit` events or, if `after` is not 0, the first ones after that ID."""
        return [
            event_view(notice, with_output=with_output) for notice in self._agent.notices.newest(limit, after)
        ]

    async def timelines(self, limit: int, *, with_output: bool = False) -> list[TimelineReport]:
        """Return this node's newest `limit` failover, switchover and start timelines, newest first."""
        events = [event_view(notice, with_output=with_output) for notice in self._agent.notices.all()]
        return timelines(events, limit, self._releases(with_output=with_output))

    async def history(
        self, after: Mapping[str, int], *, here: bool, with_output: bool = False
    ) -> ClusterHistory:
        """Return the events of all nodes, or only those of this node if `here` is set.

        `after` maps node names to event IDs. Only events with a greater ID are returned.
        """
        sources = [NodeSource(self._agent.me)] if here else await self._agent.history.refresh()
        logs = self._agent.history.notices_by_node()
        later = {
            source.node: [
                notice for notice in logs.get(source.node, ()) if notice.id > after.get(source.node, 0)
            ]
            for source in sources
        }
        events = await run_in_slices(event_views(later, with_output=with_output))
        return ClusterHistory(events, [source_view(source, logs.get(source.node, ())) for source in sources])

    async def all_timelines(
        self, *, here: bool, history: ClusterHistory | None = None, with_output: bool = False
    ) -> TimelinesReport:
        """Return the takeover timelines of all nodes, or only of this node if `here` is set, newest first."""
        history = history or await self.history({}, here=here, with_output=with_output)
        reports = await run_in_slices(
            build_all_timelines(history.events.values(), self._releases(with_output=with_output))
        )
        return TimelinesReport(timelines=reports, nodes=history.nodes)

    def _releases(self, *, with_output: bool) -> Releases:
        logs = self._agent.history.notices_by_node().values()
        return Releases(
            event_view(notice, with_output=with_output)
            for log in logs
            for notice in log
            if notice.kind in RELEASE_KINDS
        )

    async def topology(self) -> TopologyReport:
        """Return the zones, comm paths and routes that the nodes know of, without calling AWS."""
        facts = await self._services.topology.collect()
        responded = any(election.arbiter.read for election in self._agent.node.state.quorum.seats.values())
        return topology_report(
            self._agent.config, facts, self._services.topology.locations, arbiter_responded=responded
        )

    async def ready(self, *, with_output: bool = False) -> list[ReadyView]:
        """Run the standby readiness check on all nodes concurrently, and return the results by hierarchy."""
        await self._services.conditions.collect()  # The status then knows which voters cannot store a vote.
        status, readiness = self.status(with_output=with_output), self._agent.readiness

        async def check_node(node: NodeId) -> list[StandbyCheck] | str:
            try:
                async with asyncio.timeout(PEER_CHECK_TIMEOUT_S):
                    return await (readiness.check() if node == self._agent.me else readiness.check_peer(node))
            except PeerUnavailableError as error:
                return str(error)
            except TimeoutError:
                return f"the readiness check did not finish within {PEER_CHECK_TIMEOUT_S:g} s"

        nodes = [NodeId(view.name) for view in status.nodes if not view.witness]
        searches = (
            self._services.planner.stop_obstacles(HierarchyId(view.name)) for view in status.hierarchies
        )
        checks, obstacles = await asyncio.gather(
            asyncio.gather(*map(check_node, nodes)), asyncio.gather(*searches)
        )
        results = dict(zip(nodes, checks, strict=True))
        views = [
            ready_view(view, results, found, follows=view.name in self._agent.config.follow)
            for view, found in zip(status.hierarchies, obstacles, strict=True)
        ]
        return list(map(reveal_readiness, views)) if with_output else views

    async def ready_with_notes(self, name: str | None, *, with_output: bool = False) -> list[ReadyView]:
        """Return the result of `ready` for one or all hierarchies, with the notes that need a search."""
        deadline_s = time.monotonic() + MAX_CHECK_S
        views = [
            view for view in await self.ready(with_output=with_output) if not name or view.hierarchy == name
        ]
        search = self._services.config_files.search
        return await with_searched_notes(views, self.status(), search, deadline_s - time.monotonic())

    async def unready_reason(self, name: str, node: str) -> str:
        """Return why a hierarchy's former owner `node` is not ready to take it back, or ""."""
        standbys = [standby for standby in standbys_of(await self.ready(), name) if standby.node == node]
        peer = self._agent.node.state.peers.get(NodeId(node))
        # A leaving node always lacks quorum for a failover, because its vote does not count until it returns.
        excused = {CheckId.QUORUM} if peer and peer.report and peer.report.departing else set()
        checks = {identify(gap, node) for view in standbys for gap in view.shortfalls}
        gaps = {check for check in checks if CHECKS[check].effect.prevents_return}
        if any(view.compared_with for view in standbys) and gaps <= excused:
            return ""
        hierarchy = find_hierarchy(self.status(), name)
        return describe_unready(hierarchy, standbys) if hierarchy else f"{name} is no longer configured"

    def config(self) -> ConfigReport:
        """Return the report of this node's active configuration."""
        config = self._agent.config
        return ConfigReport(
            source=str(config.source),
            digest=config.digest,
            loaded_time=self._services.reloader.loaded_time,
            text=config.text,
            notes=list(config.notes),
            text_digest=config.text_digest,
        )

    def active_config(self) -> Config:
        """Return this node's active configuration, which is immutable."""
        return self._agent.config

    def running_hierarchies(self) -> list[HierarchyId]:
        """Return the hierarchies that are or may be in service on any node."""
        return list(in_service(self._agent.node))

    def host_region(self) -> str | None:
        """Return the AWS region of this host, if it is known to be an EC2 instance."""
        return machine.region if (machine := self._agent.machine()) else None

    def parameters(self, tag: str, role: str) -> dict[str, dict[str, str]]:
        """Return the kit parameters of a configured resource on each node, as `role` may see them."""
        setup = self._agent.config.resources[Tag(tag)]
        return {node: resource_parameters(setup, node, role) for node in setup.parameters}

    def console(self) -> ConsoleReport:
        """Return the settings and signing secrets that the web console needs to authenticate users."""
        return console_report(self._agent)

    async def plan(self, plan_request: PlanWanted) -> PlanReport:
        """Simulate an event and return its predicted effect on each hierarchy.

        Raise `LookupError` with the reason if the state needed for the simulation is unavailable.
        """
        if plan_request.event == "upgrade":
            return await plan_upgrade(
                self._services.planner, plan_request.name, self.status(), self._agent.config.notes
            )
        forecast = VoteForecast()
        if plan_request.event in {"node-lost", "leave"}:
            forecast = forecast_departure(self._agent.node, NodeId(plan_request.name), boottime_ms())
        planner, incident = self._services.planner, to_incident(plan_request)
        simulation = await planner.simulate(incident)
        report = plan_report(
            plan_request.event,
            plan_request.name,
            simulation,
            forecast.remarks,
            quorum_loss=forecast.quorum_loss,
        )
        if plan_request.event != "node-lost":  # The processes of a lost node are gone anyway.
            moved = (item.hierarchy for item in report.hierarchies if item.before not in {None, item.after})
            report = with_bystanders(report, await asyncio.gather(*map(self.bystanders, moved)))
        report = with_obstacles(report, await planner.find_obstacles(incident))
        return with_readiness(report, self.status(), await planner.check_targets(incident))

    async def bystanders(self, name: str) -> BystandersReport:
        """Return the other processes that the stop of a hierarchy will terminate."""
        owner, found = await self._services.planner.find_bystanders(HierarchyId(name))
        return bystanders_report(name, owner, found)

    async def forecast_votes(self, text: str, name: str) -> VoteForecast:
        """Return the effect on the votes of applying the configuration `text`, from the file `name`."""
        try:
            config = await self._services.reloader.validator.read(text, name)
        except ConfigRejectedError:
            return VoteForecast()  # Applying the text reports the error.
        return forecast_change(self._agent.node, config.cluster, boottime_ms())

    async def plan_config(
        self, text: str, name: str, *, allow: Collection[str] = (), base_digest: str = ""
    ) -> PlanReport:
        """Predict how applying the configuration `text`, from the file `name`, would affect each hierarchy.

        Raise `LookupError` with the reason if the state needed for the simulation is unavailable.
        """
        checked = await self._services.config_coordinator.apply(
            text, dry_run=True, name=name, allow=allow, base_digest=base_digest
        )
        if not checked.accepted:
            return refused_change(name, checked.message)
        incident, impact = await self._services.reloader.validator.assess(text, name)
        simulation = await self._services.planner.simulate(incident)
        forecast = await self.forecast_votes(text, name)
        remarks = [*checked.all_text.splitlines(), *forecast.remarks]
        report = plan_report("config-apply", name, simulation, remarks, quorum_loss=forecast.quorum_loss)
        report = msgspec.structs.replace(report, taken_addresses=list(checked.taken_addresses) or None)
        return with_client_impact(report, impact, simulation.courses)

    async def find_taken_addresses(self, text: str, allow: Collection[str]) -> tuple[TakenAddressView, ...]:
        """Return the addresses in use that the configuration `text` adds, or none if it is invalid."""
        validator = self._services.reloader.validator
        try:
            config = await validator.read(text)
        except ConfigRejectedError:
            return ()
        return (await validator.addresses.check(config, allow)).taken

    async def forecast_interruptions(self, text: str | None, name: str = "") -> list[InterruptionView]:
        """Return the effects on clients of the accepted configuration `text`, by default of this node's file.

        Raise `LookupError` if the configuration has become invalid.
        """
        incident, impact = await self._services.reloader.validator.assess(text, name)
        outcomes = list[HierarchyOutcome]()
        if impact.needs_simulation:
            with suppress(LookupError):  # A dry run also works if a peer's state is unavailable.
                outcomes = (await self._services.planner.simulate(incident)).courses
        return interruption_views(impact, outcomes)

    def watched(self) -> MonitoringStatus:
        """Return the status of the managed pools and the health policies that this node supervises."""
        pools = self._services.pools.monitoring_report()
        return MonitoringStatus(pools=pools.pools, policies=[*pools.policies, *self._services.health.views()])


def _closing_rules(config: Config) -> list[str]:
    """Return the names of the load balancer rules that match every request and respond with an error."""
    rules = (
        rule
        for setup in config.resources.values()
        if setup.kit in BALANCERS
        for parameters in setup.parameters.values()
        for rule in parameters.pool.rules
    )
    return list({rule.name: None for rule in rules if rule.settings.rejects_everything})


def _refused_view(
    source: Path, refused: FileRejection | None, *, with_output: bool = False
) -> RefusedView | None:
    if refused is None:
        return None
    why = join_output(refused.reason, refused.output if with_output else "")
    return RefusedView(source=str(source), since_time=refused.since_time, why=why)
