"""Adds data directories to a hierarchy whose units the cluster already runs on a mirror.

The cluster stops and starts the units, and `Migration` moves the directories in between. The commit point is
the configuration change that makes the units depend on the new mounts.

Invariants:
- While the files are copied, the operation's record keeps the units from starting on another node.
- From the first change of a directory on any node until the commit or the rollback, the hierarchy is in
  maintenance mode, and the operation's record withholds the units. Neither a failover, a reboot nor an
  operator therefore starts them without their files.
- A copy has its final name before it becomes authoritative, so it can be committed after a reboot, when the
  mirror cannot be mounted without starting the units.
"""

import time
from collections.abc import Callable
from pathlib import Path

from agent.api.errors import ApiError
from agent.api.reports import AnswerReport, HierarchyView
from agent.api.reports.operation_record import ADD_DIRECTORY
from agent.api.requests.hosts import HostError, HostReport, Inspect
from agent.core.text.legacy_text import is_growth_reason
from agent.core.text.phrases import message
from agent.guided import host
from agent.guided.claim import Claim
from agent.guided.hosts import directories
from agent.guided.hosts.mirror_setup import mount_point
from agent.guided.hosts.tree_scan import measure
from agent.guided.steps import Step, StepError
from agent.health.goals import Observation, out_of_service
from agent.protect import tables
from agent.protect.clients.exports import Exports
from agent.protect.cluster import BaseCluster, Cluster, Plan, RejectedError
from agent.protect.data import storage
from agent.protect.data.migration import Journal, Migration, describe_originals, journal_path, load_journal
from agent.protect.inspection import advice, jobs, preflight
from agent.protect.inspection.discovery import Discovery
from agent.protect.inspection.engines import ENGINES
from agent.protect.inspection.source_check import require_plausible_source
from agent.protect.standbys.standby import describe_moves
from agent.terminal import exits
from agent.terminal.output import ProgressLine, print_line
from agent.terminal.sentences import Paragraph, Sentence
from agent.terminal.waiting.goals import resource_stopped
from agent.terminal.waiting.polling import pending

MAINTENANCE_MS = 7 * 24 * 3_600_000  # The cluster renews it for as long as the units are stopped.
MAINTENANCE_REASON = "kage protect is adding a data directory"


def plan(cluster: Cluster) -> Plan | None:
    """Return the plan that adds new `--data` directories to protected units, or None if there are none."""
    discovery = Discovery(cluster)
    if (journal := load_journal(cluster, discovery.name)) is None:
        if (application := discovery.describe_growth()) is None:
            return None
        command = tables.command_line(cluster.options)
        journal = Journal(application=application, arguments=discovery.arguments, command=command)
    elif journal.application.units:
        return None
    elif journal.arguments != discovery.arguments:
        hint = f"first complete it with: {journal.command}"
        raise StepError(f"an earlier run for {discovery.name} was interrupted", hint, exits.USAGE)
    return Growth(cluster, journal).plan()


class _ManagedMigration(Migration):
    """A move for which `stop` stops the units."""

    def __init__(self, cluster: BaseCluster, journal: Journal, stop: Callable[[], None]) -> None:
        super().__init__(cluster, journal, widens=False)
        self._stop = stop

    def _seal(self) -> list[Path]:
        self._stop()
        return super()._seal()

    def _save(self, *, is_copied: bool, is_sealed: bool) -> None:
        for directory in self._application.directories if is_copied else ():
            Path(directory.copy).parent.mkdir(mode=0o700, exist_ok=True)
            directories.rename(self._staging(directory), Path(directory.copy))
        super()._save(is_copied=is_copied, is_sealed=is_sealed)


class Growth[C: BaseCluster]:
    """The addition of directories to one hierarchy, and its progress in this run.

    Planning and moving need a `Cluster`, which has the options of `kage protect`. Abandoning does not.
    """

    def __init__(self, cluster: C, journal: Journal) -> None:
        self._cluster, self._application = cluster, journal.application
        self._name = name = journal.application.name
        self._migration = _ManagedMigration(cluster, journal, self._begin_downtime)
        self._tags = [tag for _, tag, _ in cluster.resources("systemd", *ENGINES, of=name)]
        self._standbys = [node for node in self._view().nodes if node != cluster.me]
        self._claim = cluster.claim or Claim(cluster.options, name, None)
        self._is_resumed = journal_path(cluster, name).exists() or bool(self._claim.withheld)
        self._is_committed = journal.application.directories[0].tag in cluster.tags(name)
        self._stopped_at_s: float | None = None
        self._closing_notes = list[str]()

    @host.step_errors()
    def plan(self: Growth[Cluster]) -> Plan:
        """Verify the prerequisites, and return the plan."""
        application, journal = self._application, self._migration.journal
        me, owner = self._cluster.me, self._view().owner
        if journal.is_copied and not (self._is_committed or self._claim.withheld) and owner not in {None, me}:
            raise StepError(
                f"{self._name} was started on {owner} after an earlier run had copied the files",
                f"to use that copy, run `kage start {self._name} --node {me}` and repeat this command; "
                f"to keep the files of {owner}, delete {journal_path(self._cluster, self._name)}",
            )
        notes, reports = ([], {}) if self._is_resumed else self._verify()
        lines = [
            storage.describe_downtime(
                application.paths, is_copied=journal.is_copied, is_sealed=journal.is_sealed
            )
        ]
        lines.append(Sentence(message("step-confines", node=me)))
        lines.append(Sentence(message("step-maintenance", name=self._name), "downtime"))
        lines += [
            Sentence(message("step-on-node", node=node, line=line))
            for node, report in reports.items()
            if node in self._standbys
            for line in describe_moves(application.paths, report)
        ]
        summary = Sentence(message("step-grow", paths=application.paths, name=self._name))
        step = Step(summary, self._run, mark="~", detail=Paragraph(*lines, toml=application.mount_tables()))
        return Plan(
            hierarchy=self._name,
            steps=[step],
            port=None,
            notes=notes,
            closing_notes=self._closing_notes,
            roll_back=self._roll_back,
            kind=ADD_DIRECTORY,
            recheck=tuple if self._is_resumed else self._recheck,
        )

    def is_awaited(self) -> bool:
        """Return whether an interrupted run still keeps the units from starting on some node."""
        is_in_downtime = self._migration.journal.is_sealed and self._is_suspended()
        return bool(self._claim.withheld or self._claim.confined or is_in_downtime)

    def abandon(self) -> list[str]:
        """Roll an interrupted run back unless it has committed, and return sentences about the result."""
        paths = ", ".join(self._application.paths)
        if self._is_committed:
            self._take_over()
            self._finish()
            return [f"The mirror already had {paths}, so {self._name} runs with that data."]
        if self._claim.withheld or self._migration.journal.is_sealed:
            self._take_over()
            lines = self._undo()
        elif self._view().owner in {None, self._cluster.me}:  # An operator may have stopped the units.
            lines = self._migration.undo()
        else:
            lines = self._undo()
        return [
            f"{self._name} is as it was before, and does not replicate {paths}.",
            *lines,
            *self._migration.notes,
        ]

    def _verify(self: Growth[Cluster]) -> tuple[list[str], dict[str, HostReport]]:
        """Check all nodes, and return the notes for the plan and the nodes' reports."""
        cluster, application, name, view = self._cluster, self._application, self._name, self._view()
        cluster.require_standbys()
        if view.owner not in {None, cluster.me}:
            hint = f"run this command on {view.owner}, which has the current files"
            raise StepError(f"{name} runs on {view.owner}", hint)
        if view.maintenance:
            raise StepError(f"{name} is in maintenance mode", f"first run: kage maintenance off {name}")
        self._require_in_service()
        request = Inspect(hierarchy=name, units=application.managed, directories=application.paths)
        reports = {node: cluster.change_host(node, request) for node in (cluster.me, *self._standbys)}
        if busy := [node for node, report in reports.items() if report.has_unfinished_move]:
            raise StepError(f"an earlier run for {name} was interrupted", f"first repeat it on {busy[0]}")
        storage.require_comm_path(cluster, name, adds_mirror=False)
        (exports := Exports(cluster, application)).verify(list(reports))
        preflight.require_working(cluster, application, cluster.me)
        usages = {path: measure(Path(path)) for path in application.paths}
        notes = preflight.require_movable_data(application, usages, reports)
        jobs.require_guarded_jobs(cluster, application, list(reports))
        notes += jobs.describe_other_jobs(cluster, application)
        notes += require_plausible_source(cluster, name, application.paths, self._standbys)
        notes += advice.describe_data_packages(list(map(Path, application.paths)), application.uses)
        codes = ("missing-source", "missing-mount-point", "hidden-files")
        fixable = {(directory.tag, code) for directory in application.directories for code in codes}
        cluster.validate(self._with_mounts(cluster.text) + exports.tables, fixable=fixable)
        notes += ["a second plan adds the NFS export after this move."] if exports.tags else []
        return notes, reports

    def _recheck(self: Growth[Cluster]) -> None:
        self._require_in_service()
        require_plausible_source(self._cluster, self._name, self._application.paths, self._standbys)

    def _require_in_service(self) -> None:
        """Raise StepError if a resource is stopped, because the end of the downtime starts all of them."""
        me = self._cluster.me
        for resource in self._view().resources:
            if resource.nodes[me].state not in {"ISP", "ISU"}:
                hint = f"first run: kage start {self._name} --hierarchy"
                raise StepError(f"{resource.tag} is not in service on {me}", hint)

    def _with_mounts(self, text: str) -> str:
        application, name = self._application, self._name
        mounts = [directory.tag for directory in application.directories]
        text = tables.append(text, application.mount_tables())
        for tag in self._tags:
            text = tables.with_entries(text, name, "depends_on", mounts, resource=tag)
        # A configuration without this key may have nodes that reject it.
        has_uses = "uses" in (self._cluster.hierarchy(name) or {})
        return tables.with_entries(text, name, "uses", application.uses if has_uses else [])

    @host.step_errors()
    def _run(self: Growth[Cluster]) -> None:
        cluster, migration = self._cluster, self._migration
        self._take_over()
        if not self._is_committed:
            if self._is_resumed and not migration.journal.is_copied:
                self._closing_notes += self._undo()  # The service runs again while the files are copied.
            if not migration.journal.is_copied:
                self._claim.confine(self._tags)
            self._move()
            self._is_committed = True  # Unless it is rejected, a change may take effect despite an error.
            try:
                cluster.change(self._with_mounts)
            except RejectedError:
                self._is_committed = False
                raise
        self._finish()

    def _finish(self) -> None:
        """End the downtime after the commit point, and wait until the hierarchy is in service."""
        cluster, migration = self._cluster, self._migration
        self._claim.confine(())
        self._end_downtime()
        journal_path(cluster, self._name).unlink()
        self._closing_notes += [
            *migration.notes,
            *describe_originals(cluster, self._application, is_copied=True),
        ]
        cluster.await_in_service(self._name)
        if self._stopped_at_s is not None and not (cluster.options.json or self._is_resumed):
            print_line(f"The service is online again after {time.monotonic() - self._stopped_at_s:.0f} s.")

    def _is_suspended(self) -> bool:
        view = self._view()
        return bool(
            view.maintenance and not view.maintenance.stops and view.owner in {None, self._cluster.me}
        )

    def _take_over(self) -> None:
        """Restore the guards of an interrupted run, and take the hierarchy from a standby that waits."""
        cluster = self._cluster
        if self._is_resumed and self._is_suspended() and not self._claim.withheld:
            self._withhold_units()  # The earlier record was abandoned during the downtime.
        if self._is_committed:
            return
        if self._claim.withheld and self._view().owner not in {None, cluster.me}:
            # The maintenance mode has expired, and a standby waits to start the units.
            _require_accepted(cluster.client.take_out_of_service(self._name))
            cluster.await_goal(self._name, out_of_service)
        if self._migration.journal.is_sealed:  # The earlier record may have been abandoned.
            self._withhold_units()

    def _move(self: Growth[Cluster]) -> None:
        is_copied = self._migration.journal.is_copied
        if not mount_point(self._name).is_mount():
            if is_copied:  # The host has rebooted, and the cluster will mount the copies.
                for path in self._application.paths:
                    directories.make_mount_point(Path(path))
                return
            raise StepError(f"{mount_point(self._name)} is not mounted on {self._cluster.me}")
        if is_copied:
            self._stop_units()
        with ProgressLine(enabled=not self._cluster.options.json) as progress:
            self._migration.run(self._cluster.outage, progress.update)

    def _begin_downtime(self) -> None:
        def is_protected(view: HierarchyView) -> Observation:
            return pending("" if view.maintenance and not view.maintenance.unheard else "awaiting the peers")

        cluster = self._cluster
        self._withhold_units()
        _require_accepted(cluster.client.maintain(self._name, for_ms=MAINTENANCE_MS, why=MAINTENANCE_REASON))
        cluster.await_goal(self._name, is_protected)
        if self._view().owner != cluster.me:
            raise StepError(f"{self._name} has left {cluster.me} in the meantime")
        for node in self._standbys:
            cluster.change_host(node, self._application.prepare_request())
        if not cluster.options.json:
            ProgressLine(enabled=True).clear()
            print_line(f"The downtime begins: stopping {', '.join(self._tags)}.")
        self._stop_units()

    def _withhold_units(self) -> None:
        self._claim.withhold(self._tags, [directory.tag for directory in self._application.directories])

    def _stop_units(self) -> None:
        self._stopped_at_s = time.monotonic()
        for tag in self._tags:
            _require_accepted(self._cluster.client.stop_alone(tag, above=True))
        for tag in self._tags:
            self._cluster.await_goal(self._name, resource_stopped(tag))

    def _end_downtime(self) -> None:
        client, view = self._cluster.client, self._view()
        is_suspended = bool(
            self._claim.withheld or (view.maintenance and is_growth_reason(view.maintenance.why))
        )
        if is_suspended and not self._is_committed:
            self._claim.withhold(self._tags, awaited=())  # The originals are back in place.
        if view.owner is not None and (is_suspended or self._stopped_at_s is not None):
            for resource in view.resources:
                _require_accepted(client.start_alone(resource.tag))
        elif is_suspended:
            _require_accepted(client.bring_in_service(self._name, self._cluster.me))
        if is_suspended:
            _require_accepted(client.maintain(self._name, for_ms=0))
            self._claim.withhold(())

    def _undo(self) -> list[str]:
        """Run the units on the originals again, and return what the operator has to know."""
        cluster, migration = self._cluster, self._migration
        if migration.journal.is_copied and mount_point(self._name).is_mount():
            self._stop_units()
        lines = [f"{path} had changed on the mirror, and was copied back." for path in migration.undo()]
        for node in self._standbys:
            try:
                cluster.change_host(node, self._application.revert_request())
            except (ApiError, StepError) as error:
                lines.append(f"Cannot restore the directories on {node}, which may be empty there: {error}")
        self._end_downtime()
        if self._claim.confined and self._view().owner not in {None, cluster.me}:
            cluster.bring_here(self._name)  # After a failover, a standby waits to start the units.
        cluster.await_in_service(self._name)
        return lines

    def _roll_back(self) -> list[str]:
        name, resume = self._name, f"To resume, run: {self._migration.journal.command}"
        if self._is_committed:
            return [f"The data is on the mirror, and `kage status` shows the state of {name}.", resume]
        try:
            lines = self._undo()
            self._claim.confine(())
        except (ApiError, HostError, OSError, StepError) as error:
            return [f"{name} may be stopped and in maintenance mode: {error}", resume]
        return [
            f"{name} runs as it did before.",
            *lines,
            *(f"Note: {note}" for note in self._migration.notes),
        ]

    def _view(self) -> HierarchyView:
        if (view := self._cluster.view(self._name)) is None:
            raise StepError(f"{self._name} was deleted from the configuration in the meantime")
        return view


def _require_accepted(response: AnswerReport) -> None:
    if not response.accepted:
        raise StepError(response.text)
