"""The running agent as the API shows it: reports built from the core's state and the comm layer's figures."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.api.analysis.timeline import every_timeline, timelines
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
from agent.api.views.cluster import hierarchy_view, node_view
from agent.api.views.console import console_report
from agent.api.views.events import event_view, event_views, source_view
from agent.api.views.plan import incident, plan_report
from agent.api.views.quorum import arbiter_view
from agent.api.views.readiness import ready_view
from agent.api.views.services import Services
from agent.api.views.source import ReportSource
from agent.api.views.upgrade_plan import plan_upgrade
from agent.api.views.warnings import warnings
from agent.comm.rpc import PeerUnavailableError
from agent.config.resolve.workers import is_worker
from agent.core.ids import NodeId
from agent.i18n import in_english
from agent.pools.reports import Watched
from agent.reconfig.rejected_file import FileRefused
from agent.runtime.notice_replication import NodeSource
from agent.runtime.readiness import ANSWER_WITHIN_S, StandbyLook
from agent.system.timeslice import in_slices


class Story(NamedTuple):
    """The events of the nodes."""

    events: Mapping[str, Sequence[EventView]]  # by node, oldest first
    nodes: list[SourceView]


class Facade:
    """Builds the reports that combine several sources. It changes nothing."""

    def __init__(self, agent: ReportSource, services: Services) -> None:
        self._agent, self._services = agent, services

    def status(self) -> StatusReport:
        """The cluster as this node sees it now."""
        agent, node = self._agent, self._agent.node
        cluster, counters = node.state.cluster, agent.comm.counters()
        arbiter = arbiter_view(agent, node)
        return StatusReport(
            cluster=cluster.name,
            node=agent.me,
            version=agent.version,
            config_digest=agent.config.digest,
            quorum=cluster.quorum.value,
            time=time.time(),
            warnings=[
                *(in_english(each.warning) for each in [self._services.only_cluster.namesake] if each),
                *warnings(agent, self._services.reloader, node, arbiter),
            ],
            nodes=[node_view(agent, node, name) for name in cluster.nodes],
            hierarchies=[hierarchy_view(agent, node, spec) for spec in cluster.hierarchies],
            arbiter=arbiter,
            counters=Counters(
                heartbeats_sent=counters.heartbeats_sent,
                heartbeats_heard=counters.heartbeats_heard,
                dropped={str(reason): count for reason, count in counters.dropped.items()},
            ),
            config_refused=_refused_view(agent.config.source, self._services.reloader.refused),
            keys_refused=_refused_view(agent.config.key_file, self._services.reloader.key_file.refused),
            pools=[str(each.name) for each in agent.config.pools],
            workers=[] if is_worker(agent.me, agent.config) else [*agent.config.guests],
        )

    def changes(self) -> object:
        """Equal while nothing has changed that people wait for: what nodes report, and what is told."""
        state, newest = self._agent.node.state, self._agent.notices.newest(1, 0)
        reports = (state.published, *(peer.report for peer in state.peers.values()))
        return [each.revision for each in reports if each is not None], [each.id for each in newest]

    async def events(self, limit: int, after: int) -> list[EventView]:
        """The newest events, or the next ones after an id."""
        return [event_view(each) for each in self._agent.notices.newest(limit, after)]

    async def timelines(self, limit: int) -> list[TimelineReport]:
        """The newest timelines, newest first."""
        return timelines([event_view(each) for each in self._agent.notices.all()], limit)

    async def history(self, after: Mapping[str, int], *, here: bool) -> Story:
        """What every node told, or this one alone."""
        sources = [NodeSource(self._agent.me)] if here else await self._agent.history.refresh()
        known = self._agent.history.known()
        later = {
            each.node: [told for told in known.get(each.node, ()) if told.id > after.get(each.node, 0)]
            for each in sources
        }
        events = await in_slices(event_views(later))
        return Story(events, [source_view(each, known.get(each.node, ())) for each in sources])

    async def all_timelines(self, *, here: bool) -> TimelinesReport:
        """Every timeline, newest first."""
        story = await self.history({}, here=here)
        found = await in_slices(every_timeline(story.events.values()))
        return TimelinesReport(timelines=found, nodes=story.nodes)

    async def ready(self) -> list[ReadyView]:
        """Every node looks at itself, side by side."""
        status, readiness = self.status(), self._agent.readiness

        async def ask(node: NodeId) -> list[StandbyLook] | str:
            try:
                async with asyncio.timeout(ANSWER_WITHIN_S):
                    return await (readiness.look() if node == self._agent.me else readiness.ask(node))
            except PeerUnavailableError as silent:
                return str(silent)
            except TimeoutError:
                return f"no result within {ANSWER_WITHIN_S:g} s"

        nodes = [NodeId(each.name) for each in status.nodes if not each.witness]
        told = dict(zip(nodes, await asyncio.gather(*map(ask, nodes)), strict=True))
        return [ready_view(each, told) for each in status.hierarchies]

    def config(self) -> ConfigReport:
        """The configuration in force."""
        config = self._agent.config
        return ConfigReport(
            source=str(config.source),
            digest=config.digest,
            loaded_time=self._services.reloader.loaded_time,
            text=config.text,
            notes=list(config.notes),
            text_digest=config.text_digest,
        )

    def console(self) -> ConsoleReport:
        """What the console must know to let people in."""
        return console_report(self._agent)

    async def plan(self, wanted: PlanWanted) -> PlanReport:
        """What would happen; raises LookupError, with why, where that can't be known."""
        if wanted.event == "upgrade":
            return await plan_upgrade(
                self._services.planning, wanted.name, self.status(), self._agent.config.notes
            )
        return plan_report(wanted.event, wanted.name, await self._services.planning.foresee(incident(wanted)))

    async def plan_config(self, text: str, name: str) -> PlanReport:
        """What applying that configuration would do; raises LookupError, too."""
        checked = await self._services.applying.apply(text, dry_run=True, name=name)
        if not checked.accepted:
            return PlanReport(event="config-apply", name=name, refused=checked.text, hierarchies=[])
        rehearsed = await self._services.planning.foresee(
            await self._services.reloader.judge.incident(text, name)
        )
        return plan_report("config-apply", name, rehearsed, checked.all_text.splitlines())

    def watched(self) -> Watched:
        """Pools and policies that this node looks after."""
        pools = self._services.pools.watched()
        return Watched(pools=pools.pools, policies=[*pools.policies, *self._services.health.views()])


def _refused_view(source: Path, refused: FileRefused | None) -> RefusedView | None:
    if refused is None:
        return None
    return RefusedView(source=str(source), since_time=refused.since_time, why=refused.why)
