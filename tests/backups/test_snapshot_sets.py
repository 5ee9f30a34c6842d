"""`kage mirror snapshot --hierarchy` against moto: node selection, excluded volumes, retention and IAM."""

import json
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from agent.api.client import AgentClient
from agent.api.reports.mirrors import LegDetails, MirrorDetails, MirrorOnNode, MirrorReport
from agent.backups.volumes import Ec2Snapshots
from agent.cli.main import main
from tests.aws_server import REGION, AwsServer
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback
from tests.backups.snapshot_config import CONFIG, LINK

__all__ = ["aws_process", "aws_server", "only_loopback"]

DATA, LOG = "mirror-dir1", "mirror-log"
SECOND_MIRROR = """
[hierarchy.groupware.resource.mirror-log]
kit = "mirror"
port = 10810
node.db-01.disk = "{first}"
node.db-02.disk = "{second}"
"""
SET = ("--hierarchy", "groupware")


def report(tag: str, mode: str = "sync", leg: str = "in-sync", *, owner_in_sync: bool = True) -> MirrorReport:
    """Describe a mirror that is in service on db-01."""
    source = MirrorDetails(role="source", mode=mode, legs=[LegDetails(node="db-02", state=leg)])
    nodes = {
        "db-01": MirrorOnNode(standing="self", in_sync=owner_in_sync, details=source),
        "db-02": MirrorOnNode(standing="alive", in_sync=leg == "in-sync"),
    }
    in_sync = [name for name, node in nodes.items() if node.in_sync]
    return MirrorReport(
        tag=tag,
        kit="mirror",
        hierarchy="groupware",
        owner="db-01",
        in_service=True,
        in_sync=in_sync,
        nodes=nodes,
    )


class SnapshotEnvironment:
    """Two instances, each with a boot volume, the volumes of two mirrors and an unrelated volume."""

    def __init__(self, server: AwsServer, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.server, self.ec2, self.capsys = server, server.ec2(), capsys
        self.file = folder / "cluster.toml"
        self.reports = {tag: report(tag) for tag in (DATA, LOG)}
        self.volumes = {
            node.name: self._attach(node.instance_id) for node in server.load_reference_cluster().nodes
        }
        self.write()

    def _attach(self, instance: str, letters: str = "fgh") -> list[str]:
        volumes = [self.ec2.create_volume(AvailabilityZone=f"{REGION}a", Size=8)["VolumeId"] for _ in letters]
        for volume, letter in zip(volumes, letters, strict=True):
            self.ec2.attach_volume(InstanceId=instance, VolumeId=volume, Device=f"/dev/sd{letter}")
        return volumes

    def write(self, disks: tuple[str, ...] = ("{0}", "{1}")) -> None:
        """Write the configuration. `disks` has a pattern for each mirror, in terms of a node's volumes."""
        text = ""
        for template, disk in zip((CONFIG, SECOND_MIRROR), disks, strict=False):
            first, second = (LINK + disk.format(*self.volumes[node]) for node in ("db-01", "db-02"))
            text += template.format(region=REGION, first=first, second=second)
        self.file.write_text(text)

    def run(self, *arguments: str, code: int = 0) -> Any:
        """Run the command with --json, and return its report, or its error message."""
        assert main(["mirror", "snapshot", *arguments, "--config", str(self.file), "--json"]) == code
        output = self.capsys.readouterr()
        return output.err if code else json.loads(output.out)

    def snapshots(self) -> dict[str, dict[str, str]]:
        """Return the tags and the volume of each snapshot in the account."""
        return {
            item["SnapshotId"]: {"volume": item["VolumeId"]} | {t["Key"]: t["Value"] for t in item["Tags"]}
            for item in self.ec2.describe_snapshots(OwnerIds=["self"])["Snapshots"]
        }

    def policy(self) -> dict[str, Any]:
        """Return the output of `kage iam-policy --with-snapshots`."""
        place = ("--account", "123456789012", "--region", REGION)
        assert main(["--config", str(self.file), "iam-policy", "--with-snapshots", *place]) == 0
        policy: dict[str, Any] = json.loads(self.capsys.readouterr().out)
        return policy

    def restrict(self, actions: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
        """Allow only these actions, on any resource."""
        policy = {
            "Version": "2012-10-17",
            "Statement": [{"Effect": "Allow", "Action": actions, "Resource": "*"}],
        }
        with closing(self.server._client("iam")) as iam:
            iam.create_user(UserName="node")
            iam.put_user_policy(UserName="node", PolicyName="kagemusha", PolicyDocument=json.dumps(policy))
            key = iam.create_access_key(UserName="node")["AccessKey"]
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", key["AccessKeyId"])
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key["SecretAccessKey"])
        self.server.control.enforce_iam(enforced=True)


@pytest.fixture
def scene(
    aws_server: AwsServer, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[SnapshotEnvironment]:
    scene = SnapshotEnvironment(aws_server, tmp_path, capsys)
    monkeypatch.setenv("KAGE_SOCKET", str(tmp_path / "agent.sock"))
    monkeypatch.setattr(AgentClient, "mirrors", lambda _: list(scene.reports.values()))
    monkeypatch.setattr(AgentClient, "mirror", lambda _, tag: scene.reports[tag])
    yield scene
    aws_server.control.enforce_iam(enforced=False)


@pytest.mark.parametrize(
    ("log", "node"),
    [(report(LOG), "db-02"), (report(LOG, mode="async"), "db-01"), (report(LOG, leg="copying"), "db-01")],
)
def test_set_uses_standby_only_if_all_mirrors_are_synchronous_and_in_sync(
    scene: SnapshotEnvironment, log: MirrorReport, node: str
) -> None:
    scene.reports[LOG] = log
    result = scene.run(*SET)
    found = {
        tags["volume"]: (tags["kagemusha:mirror"], tags["kagemusha:set"], tags["kagemusha:whole"])
        for tags in scene.snapshots().values()
    }
    data_volume, log_volume, _unrelated = scene.volumes[node]
    assert found == {data_volume: (DATA, result["set"], "yes"), log_volume: (LOG, result["set"], "yes")}
    assert result["node"] == node
    assert len(scene.server.control.journal("ec2:CreateSnapshots")) == 1


def test_set_is_refused_if_no_node_has_all_mirrors_in_sync(scene: SnapshotEnvironment) -> None:
    scene.reports = {DATA: report(DATA, owner_in_sync=False), LOG: report(LOG, leg="dropped")}
    assert "no node is known to have an in-sync replica" in scene.run(*SET, code=1)
    assert scene.snapshots() == {}


def test_entire_set_is_deleted_if_one_mirror_falls_out_of_sync(
    scene: SnapshotEnvironment, monkeypatch: pytest.MonkeyPatch
) -> None:
    later = {DATA: report(DATA), LOG: report(LOG, leg="dropped")}
    monkeypatch.setattr(AgentClient, "mirror", lambda _, tag: later[tag])
    assert "changed during the snapshot" in scene.run(*SET, code=1)
    assert scene.snapshots() == {}


@pytest.mark.parametrize(("percent", "code"), [(None, 0), (10.0, 1)])
def test_write_that_waits_for_the_replica_spoils_the_set_only_during_a_resync(
    scene: SnapshotEnvironment, monkeypatch: pytest.MonkeyPatch, percent: float | None, code: int
) -> None:
    later = {DATA: report(DATA), LOG: report(LOG)}
    later[LOG].nodes["db-01"].details.legs[0] = LegDetails(node="db-02", state="waiting", percent=percent)
    monkeypatch.setattr(AgentClient, "mirror", lambda _, tag: later[tag])
    scene.run(*SET, code=code)
    assert bool(scene.snapshots()) == (percent is None)


def test_set_is_deleted_if_an_unrelated_volume_is_attached_meanwhile(
    scene: SnapshotEnvironment, monkeypatch: pytest.MonkeyPatch
) -> None:
    select = Ec2Snapshots._instance_specification

    async def select_then_attach(ec2: Ec2Snapshots, volumes: list[str]) -> dict[str, Any]:
        selection = await select(ec2, volumes)
        late = scene.ec2.create_volume(AvailabilityZone=f"{REGION}a", Size=8)["VolumeId"]
        scene.ec2.attach_volume(InstanceId=selection["InstanceId"], VolumeId=late, Device="/dev/sdz")
        return selection

    monkeypatch.setattr(Ec2Snapshots, "_instance_specification", select_then_attach)
    assert "attached or detached during the snapshot" in scene.run(*SET, code=1)
    assert scene.snapshots() == {}


def test_volumes_that_are_not_on_one_instance_are_refused(scene: SnapshotEnvironment) -> None:
    scene.volumes["db-02"][1] = scene.volumes["db-01"][2]
    scene.write()
    assert "not attached to the same instance" in scene.run(*SET, code=1)


def test_mirrors_on_partitions_of_one_volume_share_a_snapshot(scene: SnapshotEnvironment) -> None:
    scene.write(("{0}-part1", "{0}-part2"))
    scene.run(*SET)
    assert len(scene.run(*SET, "--keep", "1")["deleted"]) == 1
    assert [tags["kagemusha:mirror"] for tags in scene.snapshots().values()] == [f"{DATA} {LOG}"]


def test_keep_deletes_older_sets_and_single_snapshots_with_the_printed_policy(
    scene: SnapshotEnvironment, monkeypatch: pytest.MonkeyPatch
) -> None:
    scene.restrict([action for item in scene.policy()["Statement"] for action in item["Action"]], monkeypatch)
    old = {scene.run(DATA)["snapshot"], *(item["snapshot"] for item in scene.run(*SET)["snapshots"])}
    time.sleep(1)  # moto's start times have a resolution of one second
    assert set(scene.run(*SET, "--keep", "1")["deleted"]) == old


def test_cron_line_per_mirror_works_with_the_released_policy(
    scene: SnapshotEnvironment, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = ["ec2:CreateSnapshot", "ec2:CreateTags", "ec2:DeleteSnapshot", "ec2:DescribeSnapshots"]
    scene.restrict(released, monkeypatch)
    deleted = [len(scene.run(tag, "--keep", "2")["deleted"]) for _ in range(3) for tag in (DATA, LOG)]
    assert deleted == [0, 0, 0, 0, 1, 1]
    assert "kage iam-policy --with-snapshots" in scene.run(*SET, code=1)


def test_snapshot_of_one_of_several_mirrors_recommends_a_set(scene: SnapshotEnvironment) -> None:
    assert main(["mirror", "snapshot", DATA, "--config", str(scene.file)]) == 0
    output = scene.capsys.readouterr()
    assert output.out == f"{next(iter(scene.snapshots()))}: snapshot of {DATA} on db-02\n"
    assert "kage mirror snapshot --hierarchy groupware" in output.err


def test_policy_allows_sets_only_of_the_mirrors_volumes_and_only_with_several_mirrors(
    scene: SnapshotEnvironment,
) -> None:
    (sets,) = [item for item in scene.policy()["Statement"] if item["Action"] == ["ec2:CreateSnapshots"]]
    named = {arn.rpartition("/")[2] for arn in sets["Resource"] if ":volume/" in arn}
    assert named == {volume for volumes in scene.volumes.values() for volume in volumes[:2]}
    scene.write(("{0}",))
    assert "CreateSnapshots" not in json.dumps(scene.policy())


def test_missing_or_unknown_target_is_refused(scene: SnapshotEnvironment) -> None:
    assert "specify either one mirror or --hierarchy" in scene.run(code=2)
    assert "specify either one mirror or --hierarchy" in scene.run(DATA, *SET, code=2)
    assert "hierarchies with mirrors: groupware" in scene.run("--hierarchy", "shop", code=1)
