"""`kage mirror backups`: list the backups of mirrored data, and their copies in a second region."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.reports.backup_view import Backup
from agent.aws import AwsError
from agent.backups.catalogue import Catalogue, mirrored_hierarchies, read_catalogue
from agent.backups.pruning import annotate, plan_around_preserved, schedule_planner
from agent.backups.retention import REASONS, Retention
from agent.backups.service import Step
from agent.backups.volumes import Ec2Snapshots, SnapshotError, open_session, resolve_volumes
from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.core.ids import HierarchyId
from agent.core.text.durations import format_seconds
from agent.terminal import exits
from agent.terminal.config_file import load_error_hint, load_file
from agent.terminal.output import print_error, print_json
from agent.terminal.screen import Cell, Grid, Row, Screen

_HEADER = ("HIERARCHY", "BACKUP", "REGION", "TAKEN", "AGE", "STATE", "RETENTION", "LAST TEST")
_NO_BACKUPS = "No backups were found. Those of a renamed cluster appear with --from-cluster."
_KEPT = "The schedule keeps these in addition:"
_OTHERS = (
    "These backups have the cluster's name, but other volumes. They are from before a rebuild or from",
    "another cluster. This cluster never deletes them, and restores one only with --backup.",
)


@dataclass(frozen=True, kw_only=True)
class ListOptions:
    """The options of `kage mirror backups`."""

    config: Path
    socket: Path
    json: bool
    hierarchy: str | None  # None selects all hierarchies.
    from_cluster: str | None  # The name of another cluster whose backups are listed instead.


def list_backups(options: ListOptions) -> int:
    """Run `kage mirror backups`. If one region does not respond, still list the other."""
    try:
        config = resolve_volumes(load_file(options.config, options.socket), AgentClient(options.socket))
        backups, errors, unknown = asyncio.run(_collect(config, options.hierarchy, options.from_cluster))
    except ConfigError as error:
        print_error(str(error), load_error_hint(options.config, "kage --config FILE mirror backups"))
        return exits.USAGE
    except SnapshotError as error:
        print_error(str(error), error.hint)
        return exits.REFUSED
    own = [backup for backup in backups if options.from_cluster or not backup.other_volumes]
    others = [] if options.from_cluster else [backup for backup in backups if backup.other_volumes]
    if options.json:
        print_json(own)
        if others:
            hint = f"list them with --from-cluster {config.cluster.name}"
            print_error("there are also backups of other volumes under this cluster's name", hint)
    elif backups or not errors:
        Screen.for_stdout().show(list(_lay_out(own, others)))
        if unknown:
            text = f"there are also backups of mirrors that the configuration lacks: {', '.join(unknown)}"
            print_error(text, "a restore finds them if a mirror has the same tag")
    for text in dict.fromkeys(errors):
        print_error(text)
    return exits.REFUSED if errors else exits.OK


async def _collect(
    config: Config, name: str | None, cluster: str | None
) -> tuple[list[Backup], list[str], list[str]]:
    """Return the backups, the errors, and the tags of the mirrors whose backups no hierarchy lists."""
    backups, errors = list[Backup](), list[str]()
    unknown = list[set[str]]()
    for hierarchy in [name] if name else mirrored_hierarchies(config):
        schedule = None if cluster else config.backups.get(HierarchyId(hierarchy))
        regions: dict[Step, str | None] = {"backup": config.aws.region}
        if schedule and schedule.copy_to:
            regions["copy"] = schedule.copy_to
        with ExitStack() as stack:
            sessions = {step: stack.enter_context(open_session(region)) for step, region in regions.items()}
            catalogues = dict[Step, Catalogue]()
            for step, aws in sessions.items():
                try:
                    catalogues[step] = await read_catalogue(aws, config, hierarchy, from_cluster=cluster)
                except AwsError as error:
                    errors.append(f"cannot list the backups in {regions[step] or 'this region'}: {error}")
            for step, catalogue in catalogues.items():
                retention = Retention([], [])
                if schedule and "backup" in catalogues:
                    planner = schedule_planner(schedule, catalogues, step, time.time())
                    retention = await plan_around_preserved(Ec2Snapshots(sessions[step]), planner)
                backups += [*annotate(catalogue, retention), *catalogue.others]
            if "backup" in catalogues and not name:
                unknown.append(set(catalogues["backup"].unknown_mirrors))
    # Only the catalogue of a renamed mirror's own hierarchy recognizes its former tag.
    return backups, errors, sorted(set.intersection(*unknown)) if unknown else []


def _lay_out(own: Sequence[Backup], others: Sequence[Backup]) -> Iterator[Row | Grid]:
    def tabulate(backups: Sequence[Backup]) -> Grid:
        return Grid([[Cell(text, "bold") for text in _HEADER], *map(_row, backups)])

    yield tabulate(own) if own else Row([Cell("This cluster has no backups." if others else _NO_BACKUPS)])
    if kept := [(item.id, item.region, REASONS[item.kept_because]) for item in own if item.kept_because]:
        yield from (Row([Cell(text)]) for text in ("", _KEPT))
        yield Grid([[Cell(text) for text in texts] for texts in kept])
    if others:
        yield from (Row([Cell(text)]) for text in ("", *_OTHERS))
        yield tabulate(others)


def _row(backup: Backup) -> list[Cell]:
    def age(moment: float) -> str:
        return format_seconds(max(0.0, time.time() - moment))

    result = "passed" if backup.test_passed else "FAILED"
    without = f" (before {', '.join(backup.missing_mirrors)})" if backup.missing_mirrors else ""
    texts = (
        *(backup.hierarchy, backup.id, backup.region),
        time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(backup.taken_time)),
        *(age(backup.taken_time), backup.state + without),
        "held" if backup.held else "schedule" if backup.scheduled else "manual",
        "never" if backup.tested_time is None else f"{result} {age(backup.tested_time)} ago",
    )
    return [Cell(text) for text in texts]
