"""The EC2 side of a restore: the holds on backups, and the temporary volumes that are created from them.

Invariants:
- Only a volume that was tagged as temporary at its creation is attached, detached or deleted.
- A volume of another instance is deleted only if it names a replica of this cluster, because a staging
  cluster may use the same names.
"""

import asyncio
import time
import uuid
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from string import ascii_lowercase
from typing import Any, Literal

from agent.api.client import AgentClient
from agent.api.reports.backup_view import Backup
from agent.aws import AwsError, AwsFault, AwsSession
from agent.aws.metadata import Machine
from agent.backups.catalogue import UNDO, Catalogue, read_catalogue
from agent.backups.mirror_snapshot import back_up, mirrors_of
from agent.backups.policy import TEMPORARY
from agent.backups.restore.layout import Layout
from agent.backups.restore.plan import GP3_MIB_PER_S
from agent.backups.retention import CLUSTER, HOLD, NODE, VOLUMES
from agent.backups.verdicts import record_verdict, select_command
from agent.backups.volumes import Ec2Snapshots, configured_volumes
from agent.config.model import Config
from agent.guided.steps import StepError
from agent.health.goals import Observation
from agent.terminal.output import print_error
from agent.terminal.waiting.polling import Waiter, pending
from recovery_kits.contract import ALWAYS
from recovery_kits.linux.disks import ebs_link

Purpose = Literal["restore", "test", "files"]
HIERARCHY, INSTANCE = "kagemusha:hierarchy", "kagemusha:instance"
RESTORING = "restore"  # A value of the tag kagemusha:hold.
POLL_INTERVAL_S, CALL_TIMEOUT_S, VOLUME_TIMEOUT_S = 2.0, 20.0, 300.0
DAY_S = 86_400.0  # No snapshot or test is expected to take longer.
DEVICE_NAMES = tuple(f"/dev/xvdc{letter}" for letter in ascii_lowercase)  # Far from the usual /dev/sd[f-p].
_STALE_VIEW_CODES = frozenset({"IncorrectState", "VolumeInUse"})  # EC2 is eventually consistent.
_KMS_HINT = (
    "if the backup is encrypted, check that its KMS key is enabled and that the node's role may use it"
)


class Account:
    """A blocking client for a hierarchy's backups, which may raise AwsError, SnapshotError or StepError."""

    def __init__(
        self,
        runner: asyncio.Runner,
        aws: AwsSession,
        config: Config,
        layout: Layout,
        *,
        initialization_rate: int | None = None,
    ) -> None:
        self._initialization_rate = initialization_rate  # In MiB/s.
        self._run, self._aws, self._config, self._layout = runner.run, aws, config, layout
        self.cluster = config.cluster.name
        self._replicas = [configured_volumes(config, tag) for tag in layout.roots]
        # A takeover needs the device names of the `ebs` resources.
        self._taken = {
            getattr(parameters, "device_name", "")
            for setup in config.resources.values()
            for parameters in setup.parameters.values()
        }

    def choose(self, wanted: str | None, from_cluster: str | None, *, replaces: bool = False) -> Backup:
        """Return a complete backup. The default is the newest one that was not taken to undo a restore."""
        catalogue = self._catalogue(from_cluster)
        backup = catalogue.choose(wanted, replaces=replaces)
        if wanted is None and catalogue.note:
            print_error(catalogue.note, "select a backup with --backup")
        return backup

    def select_test_command(self, given: str | None) -> str | None:
        """Return the command that the operator has given for a test, or else the schedule's."""
        return select_command(self._config, self._layout.name, given)

    def record_test(self, backup: Backup, command: str | None, *, passed: bool) -> str:
        """Record the result of a test. Return "", or the reason why an earlier verdict stands."""
        return self._run(record_verdict(self._aws, self._config, backup, command=command, passed=passed))

    def tag(self, backup: Backup, tags: Mapping[str, str]) -> None:
        """Add tags to the snapshots of a backup."""
        self._call("create_tags", Resources=sorted({*backup.snapshots.values()}), Tags=_tag_list(tags))

    def release_holds(self, from_cluster: str | None) -> None:
        """Return the backups that were being restored to retention, also those of killed commands."""
        catalogue = self._catalogue(from_cluster)
        if held := [item for name in catalogue.snapshots for item in _held(catalogue, name, RESTORING)]:
            self._call("delete_tags", Resources=held, Tags=[{"Key": HOLD}])

    def delete_undo_backup(self, name: str) -> bool:
        """Delete a backup that `begin_undo_backup` has taken, and return whether it existed."""
        snapshots = _held(self._catalogue(None), name, UNDO)
        for snapshot in snapshots:
            self._run(Ec2Snapshots(self._aws).delete(snapshot))
        return bool(snapshots)

    def begin_undo_backup(self, client: AgentClient) -> str:
        """Begin a backup that retention spares, and return its ID."""
        mirrors = mirrors_of(client, self._layout.name)
        report = self._run(back_up(client, self._config, mirrors, extra_tags={HOLD: UNDO}))
        return report.set or report.snapshots[0].snapshot

    def await_backup(self, name: str) -> None:
        """Wait until EBS has completed a new backup."""
        visible_at = time.monotonic() + VOLUME_TIMEOUT_S  # The snapshots and their tags appear with a delay.

        def observe() -> Observation:
            state = next((item.state for item in self._catalogue(None).backups if item.id == name), "missing")
            has_failed = state == "failed" or (state != "pending" and time.monotonic() > visible_at)
            text = f"the backup {name} of the current data is {state}"
            return Observation(reached=state == "complete", failed=has_failed, text=text)

        _converge(observe, DAY_S, "run the same command again")

    def attach(self, backup: Backup, purpose: Purpose) -> dict[str, Path]:
        """Create and attach a volume for each snapshot of a backup, and return each mirror's device."""
        with suppress(AwsError, StepError):  # Killed commands must not use up the instance's attachments.
            self.delete_abandoned(None, ["files"])
        layout = self._layout
        tags = {
            "Name": f"{self.cluster}: temporary copy of {backup.id}",
            CLUSTER: self.cluster,
            TEMPORARY: purpose,
            HIERARCHY: layout.name,
            NODE: layout.me,
            INSTANCE: self._machine.instance_id,
            VOLUMES: self._replicas[0].get(layout.me, ""),
        }
        described = self._call("describe_snapshots", SnapshotIds=sorted({*backup.snapshots.values()}))
        volumes = {
            snapshot["SnapshotId"]: self._create_volume(snapshot, tags) for snapshot in described["Snapshots"]
        }
        for volume in volumes.values():
            _converge(partial(self._advance_attachment, volume), VOLUME_TIMEOUT_S, _KMS_HINT)
        return {tag: device_link(volumes[snapshot]) for tag, snapshot in backup.snapshots.items()}

    def delete_abandoned(self, owner: str | None, in_use: Collection[Purpose]) -> None:
        """Delete the hierarchy's temporary volumes that no command can still be using.

        The caller holds the lock of this node's commands, and names the purposes that remain `in_use` here.
        """
        wanted = {CLUSTER: self.cluster, HIERARCHY: self._layout.name}
        filters = [{"Name": f"tag:{key}", "Values": [value]} for key, value in wanted.items()]
        replicas = {volume for by_node in self._replicas for volume in by_node.values()}
        for volume in self._call("describe_volumes", Filters=filters)["Volumes"]:
            tags = {tag["Key"]: tag["Value"] for tag in volume["Tags"]}
            purpose, is_old = tags.get(TEMPORARY), time.time() - volume["CreateTime"].timestamp() > DAY_S
            if tags.get(INSTANCE) == self._machine.instance_id:
                is_abandoned = purpose not in in_use
            else:  # A restore ends when its node gives up the hierarchy.
                has_ended = owner not in {None, tags.get(NODE)} if purpose == "restore" else is_old
                is_mounted = purpose == "files" and volume["State"] == "in-use"
                is_abandoned = tags.get(VOLUMES) in replicas and has_ended and not is_mounted
            if purpose and is_abandoned and volume["VolumeId"] not in replicas:
                hint = "the next `kage mirror restore` tries again"
                _converge(partial(self._advance_deletion, volume["VolumeId"]), VOLUME_TIMEOUT_S, hint)

    def _create_volume(self, snapshot: Mapping[str, Any], tags: Mapping[str, str]) -> str:
        def create(**options: Any) -> str:
            if rate := self._initialization_rate:
                options |= {"VolumeInitializationRate": rate, "Throughput": max(rate, GP3_MIB_PER_S)}
            response = self._call(
                "create_volume",
                SnapshotId=snapshot["SnapshotId"],
                AvailabilityZone=self._machine.availability_zone,
                VolumeType="gp3",
                ClientToken=str(uuid.uuid4()),
                TagSpecifications=[{"ResourceType": "volume", "Tags": _tag_list(tags)}],
                **options,
            )
            return str(response["VolumeId"])

        # A policy against unencrypted volumes sees only the request, even if the snapshot is encrypted.
        if not snapshot.get("Encrypted"):
            try:
                return create()
            except AwsError as error:
                if error.kind is not AwsFault.AUTH:
                    raise
        return create(Encrypted=True)

    def _advance_attachment(self, volume: str) -> Observation:
        state, instance = self._describe(volume)["State"], self._machine.instance_id
        if state == "available":
            described = self._call("describe_instances", InstanceIds=[instance])["Reservations"][0]
            used = {mapping["DeviceName"] for mapping in described["Instances"][0]["BlockDeviceMappings"]}
            if not (free := [name for name in DEVICE_NAMES if name not in used | self._taken]):
                raise StepError(
                    f"{instance} has no free device name from {DEVICE_NAMES[0]} on", "detach a volume"
                )
            self._send("attach_volume", VolumeId=volume, InstanceId=instance, Device=free[0])
            self._taken.add(free[0])
        if state == "in-use":
            return pending("" if device_link(volume).exists() else f"{device_link(volume)} has not appeared")
        return Observation(
            text=f"the temporary volume {volume} is {state}", failed=state in {"error", "deleting"}
        )

    def _advance_deletion(self, volume: str) -> Observation:
        described = self._describe(volume)
        state = described["State"]
        for attachment in described.get("Attachments", ()):
            if attachment["State"] in {"attached", "busy"}:
                is_remote = attachment["InstanceId"] != self._machine.instance_id  # That node may be dead.
                self._send(
                    "detach_volume", VolumeId=volume, InstanceId=attachment["InstanceId"], Force=is_remote
                )
        if state in {"available", "error"}:
            self._send("delete_volume", VolumeId=volume)
        return pending(f"the temporary volume {volume} is {state}" if state in {"creating", "in-use"} else "")

    def _describe(self, volume: str) -> dict[str, Any]:
        found = self._call("describe_volumes", Filters=[{"Name": "volume-id", "Values": [volume]}])["Volumes"]
        return found[0] if found else {"State": "missing"}

    def _catalogue(self, from_cluster: str | None) -> Catalogue:
        return self._run(
            read_catalogue(self._aws, self._config, self._layout.name, from_cluster=from_cluster)
        )

    @cached_property
    def _machine(self) -> Machine:
        return self._run(self._aws.identity())

    def _send(self, operation: str, **parameters: Any) -> dict[str, Any]:
        return self._run(self._aws.ec2(operation, authority=ALWAYS, **parameters))

    def _call(self, operation: str, **parameters: Any) -> dict[str, Any]:
        """Call EC2, and repeat the call for a while if it gets no answer."""
        response = dict[str, Any]()

        def send() -> Observation:
            response.update(self._send(operation, **parameters))
            return Observation(reached=True)

        _converge(send, CALL_TIMEOUT_S, "run the same command again")
        return response


def device_link(volume: str) -> Path:
    """Return the link that udev creates for an attached volume on a Nitro instance."""
    return Path(ebs_link(volume))


def _converge(advance: Callable[[], Observation], timeout_s: float, hint: str) -> None:
    """Call `advance` until it reaches its goal, tolerating the errors that a later call may not repeat."""

    def attempt() -> Observation:
        try:
            return advance()
        except AwsError as error:
            if error.unanswered or error.kind is AwsFault.NOT_FOUND or error.code in _STALE_VIEW_CODES:
                return Observation(text=str(error))
            raise

    waiter = Waiter(timeout_s=timeout_s, interval_s=POLL_INTERVAL_S, shows_progress=True, interrupt_hint="")
    result, _ = waiter.until(attempt, lambda seen: seen)
    if not result.reached:
        raise StepError(result.text, hint, result.exit_code)


def _held(catalogue: Catalogue, backup: str, reason: str) -> list[str]:
    return [
        snapshot.id for snapshot in catalogue.snapshots.get(backup, ()) if snapshot.tags.get(HOLD) == reason
    ]


def _tag_list(tags: Mapping[str, str]) -> list[dict[str, str]]:
    return [{"Key": key, "Value": value} for key, value in tags.items()]
