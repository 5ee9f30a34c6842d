"""The running cluster as `kage protect` and `unprotect` inspect and change it, through the local agent."""

import shlex
import tempfile
import time
import tomllib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.lookup import find_hierarchy
from agent.api.reports import HierarchyView, ShortfallView, StatusReport
from agent.api.reports.configuration import APPLIED_WITHIN_S, ChangeReport
from agent.api.reports.operation_record import PROTECT
from agent.api.requests.hosts import HostReport, HostRequest
from agent.api.requests.overrides import DATA_OVERRIDES, OVERRIDES
from agent.config.definition import read_definition
from agent.config.errors import ConfigError
from agent.config.load import digest_of, parse
from agent.core.ids import NodeId, Tag
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.probe import Probe, build_probes
from agent.executor.factory import KitFactory
from agent.guided import host
from agent.guided.claim import Claim
from agent.guided.hosts import actions, mirror_setup
from agent.guided.options import NodeOptions
from agent.guided.outage import Outage
from agent.guided.steps import Step, StepError
from agent.health.goals import Goal, Observation, in_service_on
from agent.protect import tables
from agent.protect.options import ProtectOptions
from agent.readiness.comparison.usage import Observer
from agent.reconfig.consequences.detached_data import DetachedData, find_detached
from agent.terminal import exits
from agent.terminal.sentences import Sentence
from agent.terminal.waiting.config_changes import follow_change
from agent.terminal.waiting.goals import await_hierarchy, recovered
from agent.terminal.waiting.kills import KillReporter
from agent.terminal.waiting.moves import MoveWatcher
from agent.terminal.waiting.polling import Waiter
from recovery_kits.contract import Kit
from recovery_kits.registry import kits

Table = dict[str, Any]
JOIN_TIMEOUT_S = 20.0  # After `kage join`, the agents may need this long to reach each other and the arbiter.
ADOPTION_TIMEOUT_S = 300.0  # A new resource is probed and then restored, and may report no progress.
CHANGE_ATTEMPTS = 5  # An operation on another hierarchy may change the configuration at the same time.
_AWS_HINT = "if you have skipped `kage aws setup`, run it on your workstation"
_SOURCE = "the new configuration"
# The entry of the console's form from which a resource stems, by the end of its tag.
_FIELDS_BY_SUFFIX = {
    "ip": "vip",
    "route": "vip",
    "mirror": "disks",
    "filesystem": "disks",
    "files": "data",
    "nfs": "export",
}
_TRIAL = "protect-trial"


class RejectedError(StepError):
    """A configuration change is active on no node, and will not become active."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The steps that protect a service, and what is needed to report the result."""

    hierarchy: str
    steps: Sequence[Step]
    port: int | None  # The TCP port on which clients reach the service, if it is known.
    notes: Sequence[str] = ()  # Shown before the plan.
    closing_notes: Sequence[str] = ()  # Shown before the result.
    roll_back: Callable[[], Sequence[str]] = tuple  # Runs after a failed step, and describes the state.
    kind: str = PROTECT  # The kind of the operation's record.
    recheck: Callable[[], object] = tuple  # Raises StepError if the hosts have changed since the planning.
    # Returns the faults and the notes about the addresses at which the units do not listen on the owner.
    check_addresses: Callable[[str], tuple[list[str], list[str]]] = lambda _owner: ([], [])
    # The differing files whose copy could break a standby, by node.
    held: Mapping[str, Sequence[ShortfallView]] = field(default_factory=dict)


def _require_unused_addresses(report: ChangeReport) -> None:
    """Raise RejectedError if the agent has found that a change adds an address which is in use."""
    if report.taken_addresses:
        cli = "choose an unused address with --vip, or free this one. To take it over, add --force"
        hint = Sentence(message("hint-other-vip"), cli=cli)
        raise RejectedError(Sentence(Phrase(report.taken_addresses[0].phrase)), hint, field="vip")


class BaseCluster:
    """The cluster's nodes and active configuration. `nodes` are those that can run services, `me` first."""

    claim: Claim | None = None  # The claim on the hierarchy that this run changes.
    # A guided command moves the current data itself, even to the disks or the directory of an outdated copy.
    _allow: Sequence[str] = DATA_OVERRIDES

    def __init__(self, options: NodeOptions) -> None:
        self.options, self.client = options, AgentClient(options.socket, APPLIED_WITHIN_S + 5)
        self.observer = Observer()
        self.kills = KillReporter(self.client)
        self._refresh()

    def _refresh(self) -> None:
        self._status = self.client.status()
        self.name, self.me = self._status.cluster, self._status.node
        names = [node.name for node in self._status.nodes if not node.witness]
        if self.me not in names:
            raise StepError(
                f"{self.me} cannot run services, because it is a witness or a worker",
                f"run this command on {' or '.join(names)}",
            )
        self.nodes = sorted(names, key=lambda node: node != self.me)
        self.text = self.client.config().text

    @property
    def values(self) -> Table:
        """Return the active configuration as parsed TOML."""
        return tomllib.loads(self.text)

    def hierarchy(self, name: str) -> Table | None:
        """Return the table of a hierarchy, or None if it does not exist."""
        table: Table | None = self.values.get("hierarchy", {}).get(name)
        return table

    def resources(self, *kinds: str, of: str | None = None) -> list[tuple[str, str, Table]]:
        """Return the hierarchy, tag and table of each resource with one of these kits, optionally
        `of` one.
        """
        return [
            (name, tag, resource)
            for name, hierarchy in self.values.get("hierarchy", {}).items()
            for tag, resource in hierarchy.get("resource", {}).items()
            if resource["kit"] in kinds and of in {None, name}
        ]

    def tags(self, of: str | None = None) -> list[str]:
        """Return the tags of the resources of all hierarchies, or `of` one."""
        hierarchies = self.values.get("hierarchy", {}).items()
        return [tag for name, table in hierarchies if of in {None, name} for tag in table.get("resource", {})]

    def has_only_storage(self, name: str) -> bool:
        """Return whether a hierarchy has the mirror of an unfinished `kage protect`, and no service yet."""
        tags = self.tags(name)
        return f"{name}-mirror" in tags and len(self.resources("mirror", "filesystem", of=name)) == len(tags)

    def find_detached(self, name: str) -> dict[DetachedData, int]:
        """Return the directories that are left on a hierarchy's mirror, with the last version of each."""
        found = find_detached(name, [(version.number, version.text) for version in self.client.versions()])
        is_visible = bool(found) and mirror_setup.mount_point(name).is_mount()
        return {data: number for data, number in found.items() if not is_visible or data.copy.exists()}

    def change_host(self, node: str, request: HostRequest) -> HostReport:
        """Have a node execute a host request. This node needs no agent for that, so a rollback never does."""
        if node == self.me:
            return host.require_success(node, actions.execute(request, self.options.state_dir))
        return host.require_success(node, self.client.host(node, request))

    def await_members(self) -> None:
        """Give a cluster that has just been formed the time to complete."""

        def evaluate(status: StatusReport) -> Observation:
            absent = [node.name for node in status.nodes if node.standing in {"never-heard", "left"}]
            absent += (
                ["the arbiter"]
                if status.arbiter and (status.arbiter.pending or status.arbiter.trouble)
                else []
            )
            return Observation(reached=not absent, text=Sentence(message("progress-members", nodes=absent)))

        waiter = Waiter(
            timeout_s=JOIN_TIMEOUT_S, backs_off=True, shows_progress=not self.options.json, interrupt_hint=""
        )
        waiter.until(self.client.status, evaluate)
        self._refresh()

    def view(self, name: str) -> HierarchyView | None:
        """Return the current status of a hierarchy, or None if it does not exist."""
        return find_hierarchy(self.client.status(), name)

    def require_standbys(self) -> None:
        """Raise StepError unless there is another node, and such nodes and the arbiter are reachable."""
        if len(self.nodes) < 2:
            raise StepError(
                f"{self.me} is the only node that can run services", "add one with `kage node add`"
            )
        for node in self._status.nodes:
            if node.name in self.nodes and node.standing not in {"self", "alive"}:
                advice = message("hint-run-join" if node.standing == "never-heard" else "hint-start-agent")
                raise StepError(
                    Sentence(message("mistake-unreachable", node=node.name)),
                    Sentence(message("hint-await-node", advice=advice, node=node.name)),
                )
        if (arbiter := self._status.arbiter) and arbiter.trouble:
            raise StepError(
                f"the arbiter is unavailable: {arbiter.trouble}", f"{_AWS_HINT}; otherwise, run `kage doctor`"
            )

    def preview(self, text: str) -> ChangeReport:
        """Have every node validate a configuration, and return the result."""
        return self.client.apply_config(text, dry_run=True, name=_SOURCE, allow=self._allow)

    def validate(self, text: str, *, fixable: Collection[tuple[str, str]]) -> None:
        """Have every node validate a configuration, and raise StepError if one would reject it.

        A finding whose tag and code are in `fixable` is ignored, because the plan fixes it.
        """
        report = self.preview(text)
        _require_unused_addresses(report)
        if report.accepted:
            return
        refusals = report.refusals or []  # There are none if the rejection preceded the nodes' validation.
        unfixable = [item for item in refusals if (item.tag, item.code) not in fixable]
        if refusals and not unfixable:
            return
        advice = ["fix these problems on the nodes that report them"]
        advice += [_AWS_HINT] if any(item.tag.endswith("-route") for item in unfixable) else []
        advice += [
            f"if the witness {node.name} has not joined yet, run `sudo kage join` there"
            for node in self._status.nodes
            if node.witness and node.standing == "never-heard"
        ]
        nodes_by_text = defaultdict[str, list[str]](list)
        for item in unfixable:
            nodes_by_text[item.text].append(item.node)
        problems = [f"{', '.join(nodes)}: {problem}" for problem, nodes in nodes_by_text.items()]
        tags = [item.tag for item in unfixable if item.tag]
        raise StepError(
            "\n  ".join(["not every node can run the service", *(problems or report.text.splitlines())]),
            "; ".join([*advice, "then run this command again"]),
            field=_FIELDS_BY_SUFFIX.get(tags[0].rpartition("-")[2], "units") if tags else "",
        )

    def change(self, edit: Callable[[str], str]) -> None:
        """Edit the active configuration and apply it on every node, as `kage config apply` does."""
        attempts_left = CHANGE_ATTEMPTS
        while True:
            before = self.client.config().text
            self._require_planned(before)
            if (text := edit(before)) == before:
                self.text = text
                return
            report = self.client.apply_config(
                text, dry_run=False, instead_of=digest_of(before), name=_SOURCE, allow=self._allow
            )
            attempts_left -= 1
            is_final = report.accepted or report.outcome == "pending" or not attempts_left
            if is_final or not self._await_other_change(before):
                break
        if report.outcome == "pending":
            socket, json = self.options.socket, self.options.json
            report = follow_change(socket, report, time.monotonic(), timeout_ms=None, json=json)
        if not report.accepted:
            _require_unused_addresses(report)
            raise RejectedError(report.text)
        if report.outcome == "pending":
            hint = "run `kage config wait`, and then the same command again"
            raise StepError(report.text, hint, exits.TIMED_OUT)
        self.text = text

    def _require_planned(self, text: str) -> None:
        """Raise RejectedError if another command has changed the claimed hierarchy."""
        if self.claim and read_definition(text, self.claim.name) != read_definition(
            self.text, self.claim.name
        ):
            raise RejectedError(f"the configuration of {self.claim.name} has changed since the plan was made")

    def _await_other_change(self, before: str) -> bool:
        """Wait for a concurrent change, and return whether there was one that may explain a rejection."""
        waiter = Waiter(timeout_s=APPLIED_WITHIN_S, reconnects=False, interrupt_hint="")
        latest = partial(self.client.config_change, "latest")
        with suppress(ApiError):  # The caller reports the rejection, which is certain.
            if latest().outcome != "pending":
                return self.client.config().text != before
            return waiter.until(latest, lambda seen: Observation(reached=seen.outcome != "pending"))[
                0
            ].reached
        return False

    def add(self, new_tables: str, edit: Callable[[str], str] = str) -> None:
        """Append tables to the configuration of every node, and make a further `edit` in the same change."""
        self.change(lambda text: edit(tables.append(text, new_tables)))

    def await_goal(self, name: str, goal: Goal) -> None:
        """Wait until a hierarchy reaches a goal. Raise StepError if it cannot."""
        # On a busy host, the agent has priority over the starting service, so frequent polls delay it.
        waiter = Waiter(
            idle_s=ADOPTION_TIMEOUT_S, backs_off=True, shows_progress=not self.options.json, interrupt_hint=""
        )
        result = await_hierarchy(waiter, self.client, name, goal)
        if not result.reached:
            hint = "`kage events` shows what happened; fix the cause, and run the same command again"
            limit = (
                f"{name} made no progress for {ADOPTION_TIMEOUT_S:g} s, and the wait "
                if result.timed_out
                else ""
            )
            raise StepError(limit + result.text, hint, result.exit_code)

    def bring_here(self, name: str) -> None:
        """Start a hierarchy on this node or move it here, and wait until it is in service."""
        view = self.view(name)
        goal = in_service_on(self.me)
        if view is not None and view.owner != self.me:
            goal = MoveWatcher(self.client, self.client.status()).arrival(name, self.me)
            response = self.client.bring_in_service(name, self.me)
            if not response.accepted:
                raise StepError(f"cannot move {name} to {self.me}: {response.text}")
        self.await_goal(name, goal)

    def await_in_service(self, name: str) -> None:
        """Wait until every resource of a hierarchy is in service."""

        def evaluate(hierarchy: HierarchyView) -> Observation:
            if hierarchy.held:
                return Observation(
                    blocker=f"{name} is out of service; start it with `kage start {name} --hierarchy`"
                )
            observations = (recovered(resource.tag)(hierarchy) for resource in hierarchy.resources)
            return next((seen for seen in observations if not seen.reached), Observation(reached=True))

        self.await_goal(name, evaluate)

    @contextmanager
    def trial(self, keys: Mapping[str, object]) -> Iterator[tuple[Kit[Any], Probe | None]]:
        """Build the kit and the health check of a resource that is not configured, for use on this host."""
        trial = tables.hierarchy_table(_TRIAL, [self.me]) + tables.resource_table(_TRIAL, _TRIAL, "", keys)
        try:
            config = parse(tables.append(self.text, trial), Path(_SOURCE), kits(), None)
        except ConfigError as error:
            raise StepError(str(error), "", exits.USAGE) from error
        with (
            tempfile.TemporaryDirectory(prefix="kage-protect-") as directory,
            closing(KitFactory(NodeId(self.me), config, Path(directory))) as factory,
        ):
            kit = factory.build(config)[Tag(_TRIAL)]
            yield kit, build_probes(config, {Tag(_TRIAL): kit}).get(Tag(_TRIAL))


class Cluster(BaseCluster):
    """The cluster during a run of `kage protect`, with the options of that run."""

    options: ProtectOptions

    def __init__(self, options: ProtectOptions) -> None:
        super().__init__(options)
        if options.force:
            self._allow = OVERRIDES

    @cached_property
    def outage(self) -> Outage:
        """Return the scope of the outage that this run of `kage protect` may cause."""
        return Outage(self.options, shlex.split(tables.command_line(self.options))[1:])
