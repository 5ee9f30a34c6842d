"""Verifies on every node what the protection of an application will depend on. It changes nothing."""

from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

from agent.api.requests.hosts import HostReport, Inspect
from agent.core.text.phrases import message
from agent.guided import host
from agent.guided.hosts import directories, system, writers
from agent.guided.hosts.mirror_setup import mount_point
from agent.guided.hosts.tree_scan import Usage
from agent.guided.steps import StepError
from agent.protect.cluster import Cluster
from agent.protect.data import context_mount, database
from agent.protect.data.migration import require_room
from agent.protect.inspection import trial
from agent.protect.inspection.application import Application
from agent.system.manual import page
from agent.terminal.sentences import Sentence
from recovery_kits.systemd.guard import is_system_unit

MAX_OWNED_ENTRIES = 1_000  # The readiness check compares the owners of as many entries of a directory.


def inspect_host(cluster: Cluster, application: Application, node: str) -> HostReport:
    """Return the state of a node's units. Raise StepError if the node cannot be prepared."""
    request = Inspect(hierarchy=application.name, units=application.unit_names, directories=application.paths)
    for name in filter(is_system_unit, application.unit_names):
        text = Sentence(
            message("mistake-system-unit", name=name), cli=f"{node}: {name} is needed on every node"
        )
        is_ssh = Path(name).stem in {"ssh", "sshd"}
        example = page("examples/sftp/README.md")
        hint = message("hint-second-sshd", page=example) if is_ssh else message("hint-own-units")
        raise StepError(text, Sentence(hint), field="units")
    try:
        report = cluster.change_host(node, request)
    except StepError as error:
        if error.hint and application.paths:  # The node has responded, and cannot replace a directory.
            error.field = "data"
        raise
    for unit in application.units:
        if not report.units[unit.name].exists:
            raise StepError(
                Sentence(message("mistake-unit-unusable", node=node, tag=unit.tag, name=unit.name)),
                Sentence(
                    message("hint-install"),
                    cli="install the application on every node, and run the same command again",
                ),
                field="units",
            )
    services = [unit for unit in application.units if unit.name.endswith(".service")]
    running = [unit.name for unit in services if report.units[unit.name].running]
    is_elsewhere = node != cluster.me and running and not any(unit.state.running for unit in services)
    if application.directories and is_elsewhere:
        cli = f"run this command on {node}; if {cluster.me} has the current data, stop the unit on {node}"
        raise StepError(
            Sentence(message("mistake-runs-elsewhere", name=running[0], other=node, node=cluster.me)),
            Sentence(message("hint-choose-node", node=node), cli=cli),
            field="node",
        )
    return report


def require_working(cluster: Cluster, application: Application, active: str | None) -> None:
    """Raise StepError unless the running units pass their checks, and all of their data can move.

    `active` is the node on which the hierarchy runs or will run.
    """
    name = application.name
    for unit in application.units:
        is_running = host.is_running(unit.name)
        if (is_running or application.directories) and active != cluster.me:
            raise StepError(
                f"{unit.name} is on {cluster.me}, but {name} is not, so joining it would stop the service",
                f"first run: kage start {name} --node {cluster.me}",
                field="node",
            )
        if unit.server:
            moved = list(map(Path, application.paths))
            database.require_movable(cluster, unit.check_keys(), is_running=is_running, moved=moved)
        elif is_running and unit.check:
            with trial.observing(cluster, application.units):
                fault = trial.find_fault(cluster, unit)
            if fault:
                cli = (
                    f"correct --check or repair {unit.name}; the cluster would restart a service "
                    "that fails its check"
                )
                raise StepError(
                    Sentence(message("mistake-check-fails", why=fault)),
                    Sentence(message("hint-check-fails", name=unit.name), cli=cli),
                    field="check",
                )
    if application.directories and not Path("/proc/self/ns/mnt").samefile("/proc/1/ns/mnt"):
        raise StepError(
            "this command has a private mount namespace, so systemd would not see its mounts",
            "put `nsenter --target 1 --mount` before the command",
        )


def require_attached_data(cluster: Cluster, application: Application) -> list[str]:
    """Raise StepError if a unit would lack data that its deleted resource had, and return the notes."""
    notes = list[str]()
    for data, number in cluster.find_detached(application.name).items():
        if data.unit not in application.unit_names:
            continue
        if not directories.has_entries(data.path):
            raise StepError(
                f"{data.unit} would run without the data of {data.path}, which a configuration change has "
                f"left in {data.copy}",
                f"`kage config rollback {number}` restores the service with that data. If the service does "
                f"not need it, rename {data.copy}",
            )
        notes.append(f"{data.copy} has the files that {data.path} had in version {number}, and is not used.")
    return notes


def require_movable_data(
    application: Application, usages: Mapping[str, Usage], reports: Mapping[str, HostReport]
) -> list[str]:
    """Raise StepError unless the directories in `usages` can move without a loss, and return the notes."""
    if (root := mount_point(application.name)).is_mount():
        require_room(root, usages)
    owners = _find_owners(list(usages))
    notes = [note for node, report in reports.items() for note in _compare_owners(node, owners, report)]
    if application.directories:
        holders = writers.require_none(application.paths, application.unit_and_job_names)
        notes += writers.describe_tolerated(holders) or writers.describe_private_mounts(application.paths)
    notes += [
        f"{usage.linked} has a hard link outside {path}. After the move, they are separate files."
        for path, usage in usages.items()
        if usage.linked
    ]
    return notes + context_mount.describe(root, list(usages))


def describe_missing_votes(cluster: Cluster) -> list[str]:
    """Return a note if a standby would have no quorum after a failure of this node."""
    status = cluster.client.status()
    absent = [node.name for node in status.nodes if node.standing not in {"self", "alive"}]
    votes = len(status.nodes) + bool(status.arbiter)
    if status.quorum != "majority" or 2 * (votes - len(absent) - 1) > votes:
        return []
    remedy = message("hint-start-agents", nodes=absent) if absent else message("hint-add-vote")
    return [Sentence(message("note-no-quorum", node=cluster.me, remedy=remedy))]


def _find_owners(paths: list[str]) -> dict[str, int]:
    """Return the local accounts, except root's, that own the directories or their direct entries."""
    ids = set[tuple[str, int]]()
    for path in map(Path, paths):
        for entry in (path, *islice(path.iterdir(), MAX_OWNED_ENTRIES - 1)):
            with suppress(FileNotFoundError):
                info = entry.lstat()
                ids |= {("user", info.st_uid), ("group", info.st_gid)}
    owners = dict[str, int]()
    for account, number in system.local_accounts().items():
        if number and (key := (account.partition(" ")[0], number)) in ids:
            ids.remove(key)  # Only the first name of an ID is compared.
            owners[account] = number
    return owners


def _compare_owners(node: str, owners: Mapping[str, int], report: HostReport) -> list[str]:
    """Raise StepError if an owner has another ID on a node. Return a note for each one that it lacks."""
    for account, number in owners.items():
        kind, _, name = account.partition(" ")
        if (other := report.accounts.get(account, number)) != number:
            raise StepError(
                f"the {account} owns data with the ID {number}, but has the ID {other} on {node}",
                f"on {node}, stop the application, run `{kind}mod --{kind[0]}id {number} {name}`, and change "
                "the owner of its files there",
            )
    return [
        f"the {account} owns data, but is not a local account on {node}, where it needs the ID {number}."
        for account, number in owners.items()
        if report.accounts and account not in report.accounts
    ]
