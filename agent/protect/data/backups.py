"""Plans the backup schedule for `--backup-every` and `--copy-backups-to`."""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path

from agent.aws import AwsError, AwsFault
from agent.backups.catalogue import mirror_tags, read_catalogue
from agent.backups.copies import check_copy_region
from agent.backups.policy import BILLING
from agent.backups.volumes import SnapshotError, configured_volumes, open_session, resolve_volumes
from agent.config.load import parse
from agent.config.model import Config
from agent.config.tables import BackupTable
from agent.config.toml.durations import DAY_MS, format_duration, parse_duration
from agent.config.toml.editor import TomlEditor
from agent.core.ids import Tag
from agent.core.text.phrases import Phrase, message
from agent.guided.steps import Step, StepError
from agent.protect.cluster import Cluster
from agent.terminal import exits
from agent.terminal.sentences import Paragraph, Sentence
from recovery_kits.registry import kits


def plan_steps(cluster: Cluster, name: str, *, adds_mirror: bool) -> list[Step]:
    """Return the step that sets the requested keys of the schedule. Raise StepError without a mirror."""
    every_ms, region = cluster.options.backup_every, cluster.options.copy_backups_to
    if not (every_ms or region):
        return []
    if not (adds_mirror or cluster.resources("mirror", of=name)):
        raise StepError(
            Sentence(message("mistake-nothing-to-back-up", name=name)),
            Sentence(message("hint-data-and-disks"), cli="add --mirror"),
            exits.USAGE,
            field="backup_every" if every_ms else "copy_backups_to",
        )
    if region:
        _require_other_region(cluster, region)
    current = (cluster.hierarchy(name) or {}).get("backup", {})
    every = format_duration(every_ms) if every_ms else current.get("every", "24h")
    keys = {"every": every} | ({"copy_to": region} if region else {})
    keep = current.get("keep", BackupTable.keep)
    # Just after a backup, the oldest of `keep` is one interval younger than it can become.
    reach_ms = max((keep - 1) * parse_duration(every), current.get("keep_days", 0) * DAY_MS)
    summary = message("step-backup", every=every, keep=keep, reach=_describe_reach(reach_ms))
    if region:
        summary = message("step-backup-copied", step=summary, region=region)
    apply = partial(_apply, cluster, name, keys)
    detail = Paragraph(
        Sentence(message("step-backup-billing"), cli=BILLING),
        Sentence(message("step-backup-keys", name=name), "detail"),
    )
    return [Step(Sentence(summary), apply, detail=detail, done=keys.items() <= current.items())]


def _require_other_region(cluster: Cluster, region: str) -> None:
    config = parse(cluster.text, Path("cluster.toml"), kits(), None)
    try:
        with suppress(AwsError):  # The step checks the region again, and an interrupted move must resume.
            asyncio.run(check_copy_region(config, region))
    except SnapshotError as error:
        raise _own_region_error(region) from error


def _own_region_error(region: str) -> StepError:
    text = Sentence(message("mistake-own-region", region=region))
    return StepError(text, Sentence(message("hint-other-region")), exits.USAGE, field="copy_backups_to")


def _describe_reach(reach_ms: int) -> Phrase:
    if not reach_ms:
        return message("step-backup-last")
    if reach_ms < 2 * DAY_MS:
        return message("step-backup-hours", n=f"{reach_ms / 3_600_000:.4g}")
    return message("step-backup-days", n=reach_ms // DAY_MS)


def _apply(cluster: Cluster, name: str, keys: dict[str, str]) -> None:
    def edit(text: str) -> str:
        editor = TomlEditor(text)
        for key, value in keys.items():
            editor.set(("hierarchy", name, "backup", key), value)
        return editor.text()

    config = resolve_volumes(parse(cluster.text, Path("cluster.toml"), kits(), None), cluster.client)
    region = keys.get("copy_to")
    for tag in mirror_tags(config, name):
        if configured_volumes(config, tag).keys() != config.resources[Tag(tag)].parameters.keys():
            hint = "name each disk by its link in /dev/disk/by-id, with `kage config edit`"
            raise StepError(
                f"cannot back up {tag}: its disks are not known to be EBS volumes", hint, field="backup_every"
            )
    try:
        asyncio.run(_verify_access(config, name, region))
    except AwsError as error:
        option = f"--copy-backups-to {region}" if region else "--with-backups"
        grant = error.unless_scp(f"on your workstation, repeat `kage aws setup` with {option}")
        raise StepError(str(error), grant if error.kind is AwsFault.AUTH else "try again") from error
    cluster.change(edit)


async def _verify_access(config: Config, name: str, second: str | None) -> None:
    with open_session(config.aws.region) as home, open_session(second) as remote:
        if (await read_catalogue(home, config, name)).region == second:
            raise _own_region_error(str(second))
        if second:
            await read_catalogue(remote, config, name)
