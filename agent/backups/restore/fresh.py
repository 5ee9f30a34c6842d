"""`--new-filesystem`: restores a backup without mounting the filesystems that it replaces.

This module gives the mirrors new filesystems that contain the journal of a restore in place. The ordinary
procedure then finishes that restore.

Invariants:
- Nothing is erased until the backup has been mounted and checked, the operator has confirmed the plan, and
  EBS has completed a backup of the disks as they are.
- From before the stop until all new filesystems have their markers, the operation's record keeps every node
  from mounting them.
- A failure before the first erasure returns the hierarchy to its earlier state.
"""

import time
from dataclasses import replace
from pathlib import Path

import msgspec

from agent.api.client import AgentClient
from agent.api.reports import HierarchyView
from agent.api.reports.operation_record import Reformat
from agent.backups.restore import formatting, plan, sandbox
from agent.backups.restore.account import Account
from agent.backups.restore.copies import Copy, DamagedBackupError
from agent.backups.restore.exchange import JOURNAL, KEPT_PREFIX, MIXED, Journal, Phase
from agent.backups.restore.layout import Layout
from agent.backups.restore.options import RestoreOptions
from agent.backups.restore.procedure import Restore, require_accepted
from agent.backups.restore.source import Source
from agent.executor.starts.restore_gate import MARKER
from agent.guided.claim import Claim
from agent.guided.hosts.tree_scan import measure
from agent.guided.outage import Outage
from agent.guided.steps import StepError, ignore_signals
from agent.health.goals import Observation, in_service_on
from agent.terminal.output import print_error


class FreshRestore(Restore):
    """One run of a restore to new filesystems, or of its repetition on any node."""

    def __init__(
        self, options: RestoreOptions, client: AgentClient, layout: Layout, account: Account, *, claim: Claim
    ) -> None:
        super().__init__(options, client, layout, account)
        self._claim = claim
        self._is_formatted = claim.reformat is not None and not claim.reformat.blocked
        self._types = dict[str, str]()  # The type of each mirror's new filesystem.
        self._original_sizes = dict[str, int]()  # The size of each mirror in the backup.

    def _may_repeat(self, view: HierarchyView) -> bool:
        return self._claim.reformat is not None and view.owner in {None, self._layout.me}

    def _require_supported(self, view: HierarchyView) -> None:
        super()._require_supported(view)
        if self._options.keeps_added:
            raise StepError("a fresh filesystem keeps no files", "use --added set-aside")

    def _describe_dry_run(self, view: HierarchyView) -> tuple[str, list[str]]:
        if self._is_formatted:
            return super()._describe_dry_run(view)
        source = self._open_wanted()
        return source.id, self._list_plan(source.description, self._describe(source))

    def _open(self, view: HierarchyView) -> bool:
        if not self._is_formatted:
            self._format(view)
        elif view.owner is None:
            require_accepted(self._client.bring_in_service(self._name, self._layout.me))
        self._await_mounts()
        self._exchange.open()
        self._exchange.label_new_filesystems()
        return self._exchange.journal is not None

    def _open_wanted(self) -> Source:
        """Mount and check the backup that the options name, or else that of the interrupted run."""
        wanted = self._options.backup
        cluster = self._options.from_cluster
        if (earlier := self._claim.reformat) and wanted in {None, earlier.backup}:
            wanted = earlier.backup
            cluster = cluster or earlier.from_cluster
        if str(wanted).startswith(KEPT_PREFIX):
            raise StepError(f"{wanted} is on the filesystem that would be erased", "select a backup")
        return self._mount_backup(wanted, cluster)

    def _check_copies(self, opened: dict[str, Copy]) -> None:
        if self._is_formatted:
            return
        self._say("Checking the backup's filesystems.")
        result, reason = sandbox.run_test(
            replace(self._layout, binds=[]),
            opened,
            None,
            timeout_s=self._options.timeout_ms / 1_000,
            is_owner=lambda: False,
        )
        if result == "failed":
            raise DamagedBackupError(f"the backup has failed its check: {reason}")
        if result != "passed":
            raise StepError(f"the check of the backup was abandoned: {reason}", "raise --timeout")
        self._original_sizes = {tag: formatting.device_size(copy.device) for tag, copy in opened.items()}
        for tag, device in self._layout.devices.items():
            in_backup = opened.get(tag, next(iter(opened.values()))).type
            self._types[tag] = in_backup if device.type == "auto" else device.type
            if self._types[tag] not in {"ext4", "xfs"}:
                raise StepError(f"{tag} is mounted as {device.type}", "set the type to ext4 or xfs")
            formatting.require_mkfs(self._types[tag])

    def _describe(self, source: Source) -> list[str]:
        size = sum(
            measure(tree.root, self._layout.excluded(root)).size for root, tree in source.trees.items()
        )
        return [*plan.describe_fresh(self._estimate(source, size)), *source.notes]

    def _format(self, view: HierarchyView) -> None:
        earlier = self._claim.reformat
        self._set_planning(not self._claim.earlier)
        self.held = [earlier.from_cluster] if earlier else []
        try:
            source = self._open_wanted()
            self._confirm(source.description, self._describe(source))
            with Outage(self._options, self._repetition()) as outage:
                state = Reformat(
                    backup=source.id,
                    from_cluster=source.cluster,
                    blocked=tuple(self._layout.filesystems),
                    was_held=earlier.was_held if earlier else view.held,
                    undo=earlier.undo if earlier else "",
                )
                self._claim.set_reformat(state)
                outage.begin([self._name] if view.owner else ())
                self._stopped_at_s = time.monotonic()
                self._start_only_mirrors()
                self._replace_filesystems(source, state)
        except BaseException:
            ignore_signals()
            self._give_up_formatting()
            raise
        finally:
            self.held = [] if self._claim.reformat else self.held

    def _start_only_mirrors(self) -> None:
        """Restart the hierarchy on this node. The record blocks it above the mirrors."""
        layout = self._layout

        def are_running(view: HierarchyView) -> Observation:
            if view.owner == layout.me and {*layout.roots} <= self._running(view):
                return Observation(reached=True)
            return Observation(blocker=in_service_on(layout.me)(view).blocker)

        self._take_out_of_service()
        if (in_sync := self._view().in_sync) and layout.me not in in_sync:
            self._resync_from(in_sync[0])
        require_accepted(self._client.bring_in_service(self._name, layout.me))
        self._await(are_running)

    def _resync_from(self, source: str) -> None:
        """Run the mirrors on `source` until this node is in sync. A failover that could not mount left it."""
        me = self._layout.me

        def is_in_sync(view: HierarchyView) -> Observation:
            legs = (self._client.mirror(tag).leg(me) for tag in self._layout.roots)
            return Observation(
                reached=me in view.in_sync,
                active=any(leg is not None and leg.percent is not None for leg in legs),
                text=f"the replica on {me} is waiting for its resync from {source}",
            )

        require_accepted(self._client.bring_in_service(self._name, source))
        self._await(is_in_sync, f"run this command on {source}")
        self._take_out_of_service()

    def _replace_filesystems(self, source: Source, state: Reformat) -> None:
        layout = self._layout
        inodes = dict[str, int]()
        for tag, device in layout.devices.items():
            if not Path(device.mounted).samefile(device.path):
                raise StepError(
                    f"{layout.roots[tag]} is mounted from {device.mounted}, not from {tag} itself"
                )
            formatting.require_unused(device.path)
            if tree := source.trees.get(layout.roots[tag]):
                needed = measure(tree.root, layout.excluded(layout.roots[tag]))
                formatting.require_room(device.path, needed, self._original_sizes[tag])
                inodes[tag] = needed.inodes
        # Every run takes its own backup, so that no outdated record can justify an erasure.
        self.stale_undo = undo = self._account.begin_undo_backup(self._client)
        self._say(f"Waiting for EBS to complete {undo}, which keeps the present disks.")
        self._account.await_backup(undo)
        self._require_supported(self._view())  # The wait can take hours.
        self.stale_undo = ""
        if state.undo:
            release = f"kage mirror restore {self._name} --release --backup {undo}"
            text = f"{undo} may be of erased disks; {state.undo} has those from before the interrupted run"
            print_error(text, f"to delete the newer backup afterwards, run: {release}")
        state = msgspec.structs.replace(state, undo=state.undo or undo)
        self._claim.set_reformat(state)
        journal = Journal(
            backup=source.id,
            from_cluster=source.cluster,
            kept=self._name_kept_data(),
            in_place=True,
            phase=Phase.FILLING,
            undo=state.undo,
            added=source.added,
        )
        for device in layout.devices.values():
            formatting.erase(device.path)
        files = {MARKER: b"", MIXED: b"", JOURNAL: msgspec.json.encode(journal)}
        for tag, root in layout.roots.items():
            formatting.create(
                layout.devices[tag].path,
                self._types[tag],
                files,
                layout.nested(root),
                inodes=inodes.get(tag, 0),
            )
            files.pop(JOURNAL, None)  # Only one mirror has the journal.
        self._claim.set_reformat(msgspec.structs.replace(state, blocked=()))

    def _give_up_formatting(self) -> None:
        """Remove the block if nothing has been erased, or else tell the operator how to finish."""
        if (state := self._claim.reformat) is None:
            return
        if state.undo:
            self._report_unfinished()
            return
        if state.was_held:
            self._take_out_of_service()
        self._claim.set_reformat(None)
        if not state.was_held and self._view().held:
            require_accepted(self._client.bring_in_service(self._name))
