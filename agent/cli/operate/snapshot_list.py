"""`kage mirror backups`: list the backups of mirrored data, and their copies in a second region."""

from __future__ import annotations

import asyncio
import time
from argparse import Namespace

from agent.aws import AwsError
from agent.cli import exits
from agent.cli.common.config_file import load_error_hint, load_file
from agent.cli.operate.snapshot_catalogue import mirrored_hierarchies, read_catalogue
from agent.cli.operate.snapshot_volumes import SnapshotError, open_session
from agent.cli.ui.screen import Cell, Grid, Row, Screen
from agent.cli.ui.terminal import print_error, print_json
from agent.cli.ui.units import format_seconds
from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.core.ids import HierarchyId
from agent.system.backup_view import Backup

_HEADER = ("HIERARCHY", "BACKUP", "REGION", "TAKEN", "AGE", "STATE", "RETENTION", "LAST TEST")
_NO_BACKUPS = "No backups were found. Those of replaced volumes appear only with --from-cluster."


def list_backups(options: Namespace) -> int:
    """Run `kage mirror backups`. If one region does not respond, still list the other."""
    try:
        config = load_file(options.config, options.socket)
        backups, errors = asyncio.run(_collect(config, options.hierarchy, options.from_cluster))
    except ConfigError as error:
        print_error(str(error), load_error_hint(options.config, "kage --config FILE mirror backups"))
        return exits.USAGE
    except SnapshotError as error:
        print_error(str(error), error.hint)
        return exits.REFUSED
    if options.json:
        print_json(backups)
    elif backups or not errors:
        grid = Grid([[Cell(text, "bold") for text in _HEADER], *map(_row, backups)])
        Screen.for_stdout().show([grid if backups else Row([Cell(_NO_BACKUPS)])])
    for text in dict.fromkeys(errors):
        print_error(text)
    return exits.REFUSED if errors else exits.OK


async def _collect(config: Config, name: str | None, cluster: str | None) -> tuple[list[Backup], list[str]]:
    backups, errors = list[Backup](), list[str]()
    for hierarchy in [name] if name else mirrored_hierarchies(config):
        schedule = None if cluster else config.backups.get(HierarchyId(hierarchy))
        for region in (config.aws.region, *([schedule.copy_to] if schedule and schedule.copy_to else [])):
            try:
                with open_session(region) as aws:
                    backups += (await read_catalogue(aws, config, hierarchy, from_cluster=cluster)).backups
            except AwsError as error:
                errors.append(f"cannot list the backups in {region or 'this region'}: {error}")
    return backups, errors


def _row(backup: Backup) -> list[Cell]:
    def age(moment: float) -> str:
        return format_seconds(max(0.0, time.time() - moment))

    result = "passed" if backup.test_passed else "FAILED"
    texts = (
        *(backup.hierarchy, backup.id, backup.region),
        time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(backup.taken_time)),
        *(age(backup.taken_time), backup.state),
        "held" if backup.held else "schedule" if backup.scheduled else "manual",
        "never" if backup.tested_time is None else f"{result} {age(backup.tested_time)} ago",
    )
    return [Cell(text) for text in texts]
