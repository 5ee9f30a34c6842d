"""Rolls back an interrupted `kage protect` for `kage recover --abandon`.

Invariants:
- A move whose node is reachable keeps its record until that node has put the data back at its paths.
- If the service has continued without the move's node, no directory that has files is replaced.
"""

from pathlib import Path

from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import AnswerReport
from agent.api.reports.operation_record import ADD_DIRECTORY, PROTECT, move_journal_path
from agent.api.requests.hosts import Inspect
from agent.guided import host
from agent.guided.claim import Claim
from agent.guided.exclusion import lock_host
from agent.guided.hosts import directories
from agent.guided.options import NodeOptions
from agent.guided.steps import StepError, interrupt_on_signals
from agent.health.verdict import REACHABLE
from agent.protect.cluster import BaseCluster
from agent.protect.data.growth import Growth
from agent.protect.data.migration import Journal, Migration, journal_path, load_journal
from agent.protect.inspection import trial


def abandon(options: NodeOptions, name: str) -> AnswerReport:
    """Abandon the operation on a hierarchy, after the rollback of any move that has left a journal."""
    client = AgentClient(options.socket)
    records = [record for record in client.operations() if record.hierarchy == name]
    if any(record.state == "running" for record in records):
        return client.abandon_operation(name)  # The agent words the refusal.
    status = client.status()
    try:
        with host.step_errors():
            if move_journal_path(options.state_dir, name).exists():
                return AnswerReport(accepted=True, text="\n".join(_roll_back(BaseCluster(options), name)))
    except StepError as error:
        return AnswerReport(accepted=False, text="; ".join(filter(None, (error.text, error.hint))))
    except OSError as error:
        return AnswerReport(accepted=False, text=f"{error}; fix the cause, and repeat this command as root")
    # An agent discards the journal of a live copy by itself.
    copying = [record.node for record in records if record.kind == ADD_DIRECTORY and not record.withheld]
    for node in status.nodes:
        may_have_journal = node.standing in REACHABLE and not node.witness and node.name not in copying
        if may_have_journal and client.host(node.name, Inspect(hierarchy=name)).has_unfinished_move:
            text = f"only {node.name} can put the data of {name} back in place, so run this command there"
            return AnswerReport(accepted=False, text=text)
    return client.abandon_operation(name)


def _roll_back(cluster: BaseCluster, name: str) -> list[str]:
    """Undo this node's move under its lock and its record, and return sentences that describe the result."""
    if (journal := load_journal(cluster, name)) is None:
        raise StepError("the operation has just ended")
    path = journal_path(cluster, name)
    subjects = [name, *journal.arguments]
    with lock_host(cluster.options, subjects, journal.command) as holder, interrupt_on_signals():
        cluster.claim = claim = Claim(cluster.options, name, holder)
        try:
            with claim.ending(path.exists), host.step_errors():
                lines = _undo(cluster, claim, journal)
                claim.end("interrupted")
        except StepError as error:
            hint = f"repeat this command, or finish the operation with: {journal.command}"
            raise StepError(f"the rollback has failed: {error.text}", hint) from error
        if all(record.node == cluster.me for record in claim.earlier):
            cluster.client.abandon_operation(name)
    return [f"Abandoned `{journal.command}`.", *lines]


def _undo(cluster: BaseCluster, claim: Claim, journal: Journal) -> list[str]:
    units = journal.application.units
    if cluster.hierarchy(claim.name) is not None:
        if units and units[0].tag not in cluster.tags(claim.name):
            claim.begin(PROTECT)
            return _undo_protection(cluster, journal)
        if not units and (growth := Growth(cluster, journal)).is_awaited():
            claim.begin(ADD_DIRECTORY)
            return growth.abandon()
    return _discard(cluster, journal)


def _undo_protection(cluster: BaseCluster, journal: Journal) -> list[str]:
    """Return the units to systemd, with their newest data."""
    application = journal.application
    name = application.name
    if journal.is_copied:
        cluster.bring_here(name)
    widens = any(unit.server and not unit.server.listens_everywhere for unit in application.units)
    migration = Migration(cluster, journal, widens=widens)
    lines = [f"{path} had changed on the mirror, and was copied back." for path in migration.undo()]
    trial.start_and_verify(cluster, [unit for unit in application.units if unit.state.running])
    for node in cluster.nodes[1:]:
        try:
            cluster.change_host(node, application.revert_request())
        except (ApiError, StepError) as error:
            lines.append(f"Cannot restore {node}, so its own instance may stay stopped: {error}")
    if cluster.has_only_storage(name):
        lines.append(f"`kage unprotect {name}` removes the unused mirror.")
    return [f"The service runs unprotected on {cluster.me}, as it did before.", *lines, *migration.notes]


def _discard(cluster: BaseCluster, journal: Journal) -> list[str]:
    """Delete the journal of a move for which the service no longer waits, and say where its data is."""
    application = journal.application
    mounted = {table.get("mount_point") for _, _, table in cluster.resources("filesystem")}
    left = [directory for directory in application.directories if directory.path not in mounted]
    for directory in left:
        if directories.mounts_in(Path(directory.path)):
            raise StepError(f"{directory.copy} is still mounted on {directory.path}")
    empty = [directory.path for directory in left if not directories.has_entries(Path(directory.path))]
    request = replace(application.revert_request(), units=[], directories=empty)
    originals = cluster.change_host(cluster.me, request).record.originals
    journal_path(cluster, application.name).unlink()
    return [
        f"{directory.path} is not replicated. The files that {cluster.me} had before the interruption are in "
        f"{directory.copy if journal.is_copied else originals.get(directory.path) or directory.path}."
        for directory in left
    ]
