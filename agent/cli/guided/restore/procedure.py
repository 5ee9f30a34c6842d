"""Restores a backup over a hierarchy's data: plans it, stops the service, exchanges the files and starts it.

Invariants:
- No file moves until the markers are durable, the resources that use the filesystems have stopped, and no
  other process can write to them.
- A failure before the first file moves returns the hierarchy to its earlier state. After that, the service
  stays stopped until a repeated command has finished the restore.
- The application of a hierarchy that is out of service does not start on the old data.
"""

from __future__ import annotations

import fcntl
import os
import time
from argparse import Namespace
from collections.abc import Callable
from contextlib import ExitStack

import msgspec

from agent.api.analysis.lookup import RUNNING_STATES, require_hierarchy, stopped_resources
from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, HierarchyView
from agent.cli.common.goals import (
    Goal,
    await_hierarchy,
    in_service_on,
    out_of_service,
    phase_on,
    recovered,
    resource_stopped,
)
from agent.cli.common.polling import Observation, Waiter
from agent.cli.guided.outage import REPETITION_VARIABLE, Outage
from agent.cli.guided.protect.storage import ASSUMED_BYTES_PER_S, RESTART_S
from agent.cli.guided.restore import copies
from agent.cli.guided.restore.account import RESTORING, Account
from agent.cli.guided.restore.exchange import KEPT_PREFIX, Exchange, Journal, Phase
from agent.cli.guided.restore.layout import Layout
from agent.cli.guided.steps import StepError, ignore_signals
from agent.cli.operate.service import start_steps
from agent.cli.operate.snapshot_retention import HOLD
from agent.cli.ui.terminal import ProgressLine, confirm_by_typing, print_error, print_line
from agent.cli.ui.units import format_seconds
from agent.executor.restore_gate import start_lock_path

FIRST_VERSION = 5  # The first protocol version whose agents obey the marker.


class RestoreReport(msgspec.Struct, frozen=True, kw_only=True):
    """The `--json` output of a restore."""

    backup: str
    undo: str  # The ID with which `--backup` restores the replaced data.
    downtime_s: float  # The part of the downtime that this run has seen.


class Restore:
    """One run of the restore of a hierarchy on this node."""

    def __init__(self, options: Namespace, client: AgentClient, layout: Layout, account: Account) -> None:
        self._options, self._client, self._layout, self._account = options, client, layout, account
        self._name, self._exchange = layout.name, Exchange(layout)
        self._lock_path = start_lock_path(options.socket.absolute().parent.resolve(), layout.name)
        self._base = self._lock_path.with_suffix(".backup")  # The backup is mounted here.
        self._line = ProgressLine(enabled=not options.json)
        self.held: list[str | None] = []  # The clusters on whose backups a finished run must end its holds.
        self._has_read_journal = False
        self._set_planning: Callable[[bool], object] = bool
        self.stale_undo = ""  # The backup of the old data, if the restore was then abandoned.

    def is_unfinished(self, *, default: bool) -> bool:
        """Return whether the mirror has a journal, or `default` if this run has not been able to look."""
        return self._exchange.journal is not None if self._has_read_journal else default

    def run(
        self,
        claim: Callable[[], object] = tuple,
        release: Callable[[], object] = tuple,
        set_planning: Callable[[bool], object] = bool,
    ) -> RestoreReport | None:
        """Restore the data, or finish doing so. Return None if an automatic repetition finds no work.

        `claim` precedes the plan, because even the planning mounts the filesystems and keeps them busy.
        `release` follows the last change, because repeating the command would then begin another restore.
        `set_planning` receives whether an interruption would leave neither a journal nor a blocked service.
        """
        self._set_planning = set_planning
        view, is_repetition = self._view(), REPETITION_VARIABLE in os.environ
        if is_repetition and (view.owner != self._layout.me or view.held):
            return None
        self._require_supported(view)
        claim()
        with self._exchange as exchange, self._line:
            if view.owner is None:
                self._mount_without_service()
            else:
                exchange.open()
            self._has_read_journal = True
            if is_repetition and exchange.journal is None:
                return None
            if self._is_untouched():
                self._require_stoppable()
            try:
                set_planning(exchange.journal is None and not exchange.is_closed)
                journal = self._stage(self._prepare())
                with Outage(self._options, ("mirror", "restore", self._name)) as outage:
                    stopped_at_s, journal = time.monotonic(), self._replace(journal, outage)
                    self._request_start(journal)
                    exchange.end()
                    release()
            except BaseException:
                ignore_signals()
                self._give_up()
                raise
            finally:
                self.held = self.held if exchange.journal is None else []
        report = RestoreReport(backup=journal.backup, undo=journal.undo or journal.kept, downtime_s=0)
        hint = f"to undo the restore, run: kage mirror restore {self._name} --backup {report.undo}"
        for goal in (*map(recovered, journal.stopped), in_service_on(None)):
            self._await(goal, hint)
        return msgspec.structs.replace(report, downtime_s=round(time.monotonic() - stopped_at_s, 1))

    def _require_supported(self, view: HierarchyView) -> None:
        if view.owner not in {None, self._layout.me}:
            raise StepError(
                f"{self._name} is in service on {view.owner}", f"run this command on {view.owner}"
            )
        if self._client.status().protocol_version < FIRST_VERSION:
            raise StepError(
                "a node is not known to run release 0.5.0 or later, so it could start the service on "
                "half-restored data",
                "upgrade all nodes; `kage node list` shows their versions",
            )
        if self._layout.is_asynchronous and len(self._layout.roots) > 1:
            raise StepError(
                f"the mirrors of {self._name} lag independently, so a takeover could mix their data",
                'set mode = "sync" for the duration of the restore',
            )
        if view.maintenance is not None:
            raise StepError(f"{self._name} is in maintenance", f"run: kage maintenance off {self._name}")

    def _require_stoppable(self) -> None:
        """Raise StepError unless the service is in service, or is known to be blocked by the markers."""
        if not self._exchange.is_closed and phase_on(self._view(), self._layout.me) != "running":
            self._exchange.unmark()  # An interrupted run may have marked only some of the mirrors.
            raise StepError(
                f"{self._name} is starting, stopping or has failed to start",
                f"wait for it, or run `kage stop {self._name} --hierarchy`; then run the same command again",
            )

    def _mount_without_service(self) -> None:
        """Bring a stopped hierarchy in service only as far as its filesystems, and mark them."""

        def are_mounted(view: HierarchyView) -> Observation:
            if view.owner == self._layout.me and {*self._layout.filesystems} <= self._running(view):
                return Observation(reached=True)
            return Observation(blocker=in_service_on(self._layout.me)(view).blocker)

        wanted, cluster = self._options.backup, self._options.from_cluster
        if (wanted or cluster) and not str(wanted).startswith(KEPT_PREFIX):
            self._account.choose(wanted, cluster)  # A mistyped name must start nothing.
        with self._lock_path.open("wb") as lock, ExitStack() as undo:
            fcntl.flock(lock, fcntl.LOCK_EX)
            undo.callback(self._take_out_of_service)
            _require(self._client.bring_in_service(self._name, self._layout.me))
            self._await(are_mounted)
            self._exchange.open()
            self._exchange.mark()
            undo.pop_all()

    def _prepare(self) -> Journal:
        """Select and mount the backup, have the plan confirmed, and return the journal that records it."""
        options, earlier = self._options, self._exchange.journal
        self.held = [earlier.from_cluster] if earlier else []
        is_same_source = earlier and options.from_cluster in {None, earlier.from_cluster}
        if earlier and is_same_source and options.backup in {None, earlier.backup}:
            wanted, cluster = earlier.backup, earlier.from_cluster
            self._say(f"Continuing the interrupted restore of {wanted}.")
        else:
            wanted, cluster = options.backup, options.from_cluster
        if earlier and not self._is_untouched():
            return self._resume(earlier, wanted, cluster)
        kept = time.strftime(f"{KEPT_PREFIX}%Y%m%dT%H%M%SZ", time.gmtime())
        while kept in self._exchange.kept():
            kept += "+"
        journal = Journal(backup=wanted or "", from_cluster=cluster, kept=kept)
        changes = {"stopped": earlier.stopped if earlier else []}
        if earlier and earlier.backup == wanted and earlier.phase is Phase.STOPPING and not earlier.in_place:
            self._confirm(f"the staged copy of {wanted}", _describe_swap(None))
            return earlier
        if earlier:  # Its staged copy is about to be replaced.
            self._exchange.save(earlier, phase=Phase.STAGING)
        if wanted and wanted.startswith(KEPT_PREFIX):
            if wanted not in (found := self._exchange.kept()):
                raise StepError(
                    f"{self._name} has no data named {wanted}", f"kept data: {', '.join(found) or 'none'}"
                )
            self._confirm(f"the data that was kept as {wanted}", _describe_swap(None))
            return self._exchange.save(journal, phase=Phase.STOPPING, **changes)
        name, description = self._mount_backup(wanted, cluster)
        size, in_place = self._exchange.find_room(self._base)
        self._confirm(description, _describe_in_place(size) if in_place else _describe_swap(size))
        undo = earlier.undo if earlier and in_place and self._exchange.is_closed else ""
        return self._exchange.save(journal, backup=name, in_place=in_place, undo=undo, **changes)

    def _resume(self, journal: Journal, wanted: str | None, cluster: str | None) -> Journal:
        """Continue after files have moved. A restore in place may still change to another backup."""
        if wanted != journal.backup and (not journal.needs_backup or str(wanted).startswith(KEPT_PREFIX)):
            raise StepError(
                f"the restore of {journal.backup} is unfinished",
                f"finish it first with: kage mirror restore {self._name}",
            )
        if journal.phase is Phase.STARTING:
            self._say("It has already replaced the data. This run only finishes it, and restores nothing.")
        if not journal.needs_backup:
            return journal
        name, description = self._mount_backup(wanted, cluster)
        if name != journal.backup:
            self._confirm(description, [f"The incomplete copy of {journal.backup} is deleted."])
        return self._exchange.save(journal, backup=name, from_cluster=cluster)

    def _mount_backup(self, wanted: str | None, cluster: str | None) -> tuple[str, str]:
        backup = self._account.choose(wanted, cluster)
        self.held.append(cluster)  # A killed run may have left the hold.
        if not backup.held:
            self._account.tag(backup, {HOLD: RESTORING})
        self._say(f"Reading {backup.id} through a temporary volume.")
        disks = self._account.attach(backup, "restore")
        with copies.open_copies(disks, cluster or self._account.cluster) as opened:
            copies.mount_copies(self._layout, opened, self._base, "restore")
        self._exchange.require_usable(self._base)
        taken = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(backup.taken_time))
        warning = ", which has failed its test" if backup.test_passed is False else ""
        return backup.id, f"the backup {backup.id} of {taken}{warning}"

    def _confirm(self, source: str, steps: list[str]) -> None:
        roots = ", ".join(map(str, self._exchange.roots))
        title = f"All files of {self._name} ({roots}) will be replaced on every node with {source}."
        earlier = [
            f"An earlier restore has finished, and kept the data that it replaced as {name}."
            for name in (self._exchange.kept() if self._is_untouched() else ())
        ]
        plan = "\n  ".join([title, *steps, *earlier])
        self._line.clear()
        if self._options.yes:
            self._say(plan)
        elif not confirm_by_typing(self._name, plan):
            raise StepError("not confirmed; the data is unchanged", f"type {self._name}, or add --yes")
        self._require_supported(self._view())  # The prompt may have waited for hours.
        self._set_planning(False)

    def _stage(self, journal: Journal) -> Journal:
        if journal.phase is not Phase.STAGING:
            return journal
        if not journal.in_place:
            self._exchange.stage(self._base, self._line.update)
        return self._exchange.save(journal, phase=Phase.STOPPING)

    def _replace(self, journal: Journal, outage: Outage) -> Journal:
        exchange = self._exchange
        if journal.phase is Phase.STOPPING:
            journal = self._stop_service(journal, outage)
        else:
            outage.begin(())
        if journal.phase is not Phase.STARTING:
            self._require_stopped(self._view())
            exchange.require_unused()
        if journal.phase is Phase.STOPPING and journal.in_place:
            exchange.flush()  # The service's last writes may be only in the page cache.
            journal = exchange.save(
                journal, undo=journal.undo or self._account.begin_undo_backup(self._client)
            )
            self._account.await_backup(journal.undo)
            exchange.require_unused()  # The wait can take hours.
        return exchange.replace_data(journal, self._base, self._line.update)

    def _require_stopped(self, view: HierarchyView) -> None:
        """Raise StepError if a user of the data runs. A route may still point here after a reboot."""
        running = self._running(view) & {*self._layout.users}
        for item in view.resources:
            if (
                item.tag in running
                and not item.is_address
                and {*item.depends_on} & {*self._layout.filesystems}
            ):
                hint = f"run `kage stop {self._name} --hierarchy`, and then the same command again"
                raise StepError(f"{item.tag} is running, although its data is being replaced", hint)

    def _stop_service(self, journal: Journal, outage: Outage) -> Journal:
        self._require_stoppable()
        view = self._view()
        users = self._layout.users if phase_on(view, self._layout.me) == "running" else []
        stopping = [tag for tag in users if tag not in stopped_resources(view)]
        journal = self._exchange.save(journal, stopped=list(dict.fromkeys([*journal.stopped, *stopping])))
        outage.begin(stopping)
        self._exchange.mark()
        for tag in stopping:
            _require(self._client.stop_alone(tag, above=True))
        for tag in users:
            self._await(resource_stopped(tag))
        return journal

    def _request_start(self, journal: Journal) -> None:
        self._exchange.unmark()
        for step in start_steps(self._client, self._view(), journal.stopped):
            _require(step.send())

    def _give_up(self) -> None:
        """Undo a restore that has moved no file, or else tell the operator how to finish it."""
        exchange, journal = self._exchange, self._exchange.journal
        if not self._is_untouched():
            print_error(
                f"the restore of {self._name} is unfinished", f"run: kage mirror restore {self._name}"
            )
            return
        if journal is not None:  # A backup of the old data becomes stale once the service may run.
            self.stale_undo, journal = journal.undo, exchange.save(journal, phase=Phase.STAGING, undo="")
        is_stopped = exchange.is_closed and phase_on(self._view(), self._layout.me) != "running"
        with self._lock_path.open("wb") as lock:
            if journal is not None and journal.stopped:
                is_stopped = False
                self._request_start(journal)
            elif is_stopped:  # The hierarchy was out of service before the restore.
                fcntl.flock(lock, fcntl.LOCK_EX)
            exchange.unmark()
            exchange.end()
            if is_stopped:
                self._take_out_of_service()

    def _take_out_of_service(self) -> None:
        self._exchange.close()
        _require(self._client.take_out_of_service(self._name))
        self._await(out_of_service)

    def _is_untouched(self) -> bool:
        return self._exchange.journal is None or self._exchange.journal.phase < Phase.CLEARING

    def _running(self, view: HierarchyView) -> set[str]:
        return {item.tag for item in view.resources if item.nodes[self._layout.me].state in RUNNING_STATES}

    def _view(self) -> HierarchyView:
        return require_hierarchy(self._client.status(), self._name)

    def _await(self, goal: Goal, hint: str = "`kage status` shows the current state") -> None:
        waiter = Waiter(on_progress=self._line.update, interrupt_hint="")
        if not (result := await_hierarchy(waiter, self._client, self._name, goal)).reached:
            raise StepError(result.text, hint, result.exit_code)

    def _say(self, text: str) -> None:
        if not self._options.json:
            self._line.clear()
            print_line(text)


def _require(response: AnswerReport) -> None:
    if not response.accepted:
        raise StepError(response.text, "`kage status` shows the current state")


def _describe_copy(size: int) -> str:
    return f"{size / 1e6:,.0f} MB, at least {format_seconds(size / ASSUMED_BYTES_PER_S)}"


def _describe_swap(size: int | None) -> list[str]:
    return [
        *([] if size is None else [f"The backup is copied beside the data first ({_describe_copy(size)})."]),
        "The service then stops, and its data is moved aside and kept, so that the restore can be undone.",
        f"Downtime: about {RESTART_S} s, plus the service's crash recovery. All clients are disconnected.",
    ]


def _describe_in_place(size: int) -> list[str]:
    return [
        "The mirror has no room for a second copy. To shorten the downtime, run `kage mirror grow` first.",
        "The service stops, and its data is kept in a new backup, so that the restore can be undone.",
        f"Downtime: until EBS has completed it, which can take hours, and the copy ({_describe_copy(size)}).",
    ]
