"""All that may be asked of an agent over HTTP, by subject.

What is marked `console` changes nothing that an operator can't undo, or needs an administrator's right.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from agent.api.config_endpoints import Applied, ConfigEndpoints, PlannedText
from agent.api.contract import AgentFacade
from agent.api.endpoints import AloneBody, ConfirmationBody, Endpoints, InServiceBody, StoppedBody
from agent.api.history import Wanted
from agent.api.history_endpoints import HistoryEndpoints
from agent.api.instance_endpoints import InstanceEndpoints, OrderBody
from agent.api.maintenance import MaintenanceBody, MaintenanceEndpoints
from agent.api.mirror_endpoints import BODIES, HARMLESS, LOSING, MirrorEndpoints
from agent.api.mirrors import MirrorReport
from agent.api.operations import Endpoint, Operation
from agent.api.plan_endpoint import PlanEndpoints
from agent.api.pool_endpoints import DrainBody, PoolEndpoints, RuleBody
from agent.api.pools import PoolReport
from agent.api.reports import (
    AnswerReport,
    AvailabilityReport,
    ConfigReport,
    ConfigText,
    ConsoleReport,
    DrillReport,
    DrillsReport,
    EventView,
    ExplanationView,
    HistoryReport,
    PlanReport,
    PlanWanted,
    ReadyView,
    StatusReport,
    TasksReport,
    TimelineReport,
    TimelinesReport,
    VersionView,
)
from agent.api.rights import RightGiven, Rights, RightWanted
from agent.api.task_endpoints import TaskAnswer, TaskEndpoints
from agent.pools.shown import PoolShown
from agent.pools.together import Together

_ask = partial(Operation, console=True)
_answer = partial(Operation, method="POST", answer=AnswerReport)
_find_out = partial(Operation, method="POST", answer=PlanReport, console=True)


def operations(agent: AgentFacade, api: Endpoints) -> tuple[Operation, ...]:
    """Each with its endpoint; `api.believed`: whoever asks is root on this node."""
    return (
        *_state(agent, api),
        *_history(agent, api),
        *_commands(agent, api),
        *_drills(agent, api),
        *_data(agent, api),
        *_configuration(agent, api),
    )


def _state(agent: AgentFacade, api: Endpoints) -> tuple[Operation, ...]:
    within, tasks, rights = api.within_limit, TaskEndpoints(agent), Rights(agent)
    return (
        _ask("/v1/status", api.status, "the cluster as this node sees it", StatusReport),
        _ask("/v1/stream", api.stream, "server-sent events: status, event, beat", "text/event-stream"),
        _ask("/v1/ready", within(api.ready), "are the standbys ready to take over", list[ReadyView]),
        _ask("/v1/tasks", within(tasks.all), "questions that wait for an operator", TasksReport),
        _answer("/v1/tasks/{number}", within(tasks.answer), "answer a task", body=TaskAnswer, console=True),
        _ask("/v1/console", api.console, "how people sign in to the console", ConsoleReport),
        _answer(
            "/v1/console/right",
            within(rights.give),
            "get an administrator's right",
            answer=RightGiven,
            body=RightWanted,
            console=True,
        ),
        Operation("/v1/metrics", within(api.metrics), "figures for Prometheus", "text/plain"),
    )


def _history(agent: AgentFacade, api: Endpoints) -> tuple[Operation, ...]:
    within, history, wanted = api.within_limit, HistoryEndpoints(agent), Wanted.__struct_fields__
    every = partial(_ask, query=wanted)
    return (
        _ask("/v1/events", api.events, "this node's events", list[EventView], query=("limit", "after")),
        _ask("/v1/timelines", api.timelines, "this node's moves", list[TimelineReport], query=("limit",)),
        every("/v1/history/events", within(history.events), "all nodes' events", HistoryReport),
        every("/v1/history/timelines", within(history.timelines), "all nodes' moves", TimelinesReport),
        every(
            "/v1/history/availability",
            within(history.availability),
            "how long hierarchies were in service",
            AvailabilityReport,
        ),
    )


def _commands(agent: AgentFacade, api: Endpoints) -> tuple[Operation, ...]:
    within, hierarchy = api.within_limit, "/v1/hierarchies/{name:path}"
    maintenance, harmless = MaintenanceEndpoints(agent), partial(_answer, console=True)
    explained = list[ExplanationView]
    return (
        _ask(f"{hierarchy}/explain", within(api.explain), "why each node runs it or doesn't", explained),
        harmless(f"{hierarchy}/in-service", api.in_service, "start or move it", body=InServiceBody),
        harmless(f"{hierarchy}/out-of-service", api.out_of_service, "stop it everywhere", body=StoppedBody),
        harmless(f"{hierarchy}/confirm", api.confirm, "answer whether to take over", body=ConfirmationBody),
        harmless("/v1/resources/{tag:path}/recover", api.recover, "repair a resource"),
        _answer("/v1/resources/{tag:path}/stop", within(api.stop), "stop one resource", body=AloneBody),
        _answer("/v1/resources/{tag:path}/start", within(api.start), "start a stopped resource"),
        _answer("/v1/maintenance", within(maintenance.change), "change maintenance", body=MaintenanceBody),
        _answer("/v1/depart", api.depart, "hand over everything that runs here"),
    )


def _drills(agent: AgentFacade, api: Endpoints) -> tuple[Operation, ...]:
    """Failures and moves that somebody asks for, to see what they do."""
    within, plans, guard = api.within_limit, PlanEndpoints(agent), _guard(agent, api)
    make, keep = guard(within(plans.drill)), guard(within(plans.keep))
    by_right = partial(_answer, console=True)
    return (
        _find_out("/v1/plan", within(plans.plan), "what an event would cause", body=PlanWanted),
        by_right("/v1/drills", make, "carry out a drill", body=PlanWanted),
        by_right("/v1/drills/report", keep, "store a drill's report", answer=DrillReport, body=DrillReport),
        _ask("/v1/drills", within(plans.kept), "reports of drills", DrillsReport),
    )


def _guard(agent: AgentFacade, api: Endpoints) -> Callable[..., Endpoint]:
    """Whoever asks on the console's socket needs an administrator's right."""
    return (lambda endpoint, _verbs=None: endpoint) if api.believed else Rights(agent).guard


def _data(agent: AgentFacade, api: Endpoints) -> tuple[Operation, ...]:
    """What is kept twice, and who serves it."""
    within, guard = api.within_limit, _guard(agent, api)
    balanced, run = PoolEndpoints(agent), InstanceEndpoints(agent, believed=api.believed)
    verbs = BODIES if api.believed else {verb: BODIES[verb] for verb in (*HARMLESS, *LOSING)}
    mirrors = MirrorEndpoints(agent, verbs)
    ask_kit, harmless = guard(within(mirrors.ask), LOSING), partial(_answer, console=True)
    return (
        _ask("/v1/mirrors", within(mirrors.all), "all replicated data", list[MirrorReport]),
        _ask("/v1/mirrors/{tag}", within(mirrors.one), "one mirror", MirrorReport),
        _answer("/v1/mirrors/{tag}/{verb}", ask_kit, "run one of its commands", verbs=verbs, console=True),
        _ask("/v1/pools", within(balanced.all), "servers behind load balancers", list[PoolReport]),
        harmless("/v1/pools/drain", within(balanced.drain), "drain a server", body=DrainBody),
        _ask("/v1/instances", within(run.all), "pools that the cluster runs", list[PoolShown]),
        _ask("/v1/together", within(run.together), "the order of starts and stops", list[Together]),
        harmless("/v1/instances/{name}", within(run.order), "start or stop instances", body=OrderBody),
        harmless("/v1/rules/{name}", within(balanced.switch), "switch a rule on or off", body=RuleBody),
    )


def _configuration(agent: AgentFacade, api: Endpoints) -> tuple[Operation, ...]:
    within, config, guard = api.within_limit, ConfigEndpoints(agent), _guard(agent, api)
    everywhere = "apply a configuration to every node"
    would_do = "what applying it would do to the services"
    return (
        _ask("/v1/config", guard(config.show), "the configuration in force", ConfigReport),
        _answer("/v1/config/reload", within(config.reload), "read this node's file again"),
        _answer("/v1/config/preview", config.preview, "what reading it again would do"),
        _answer("/v1/config/apply", guard(config.apply), everywhere, body=Applied, console=True),
        _find_out("/v1/config/plan", guard(config.plan), would_do, body=PlannedText),
        Operation("/v1/config/versions", config.versions, "what was in force here", list[VersionView]),
        Operation("/v1/config/nodes/{node}", within(config.of_node), "what a node has in force", ConfigText),
    )
