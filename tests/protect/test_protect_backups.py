"""The step with which `kage protect` turns the backup schedule on."""

import tomllib
from unittest.mock import Mock

import pytest

from agent.api.reports.mirrors import DiskDetails, MirrorDetails, MirrorOnNode
from agent.guided.steps import StepError
from agent.protect import tables
from agent.protect.cluster import Cluster
from agent.protect.data import backups
from tests.aws_server import REGION, Rule
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback
from tests.backups.snapshot_config import CONFIG, LINK
from tests.protect.protect_options import parse_protect

pytestmark = pytest.mark.slow

__all__ = ["aws_process", "aws_server", "only_loopback"]

VOLUMES = {"first": f"{LINK}vol{'a' * 17}", "second": f"{LINK}vol{'b' * 17}"}


class LocalCluster(Cluster):
    def __init__(self, *options, text=None):
        self.options = parse_protect("app", *options)
        self.text = text or CONFIG.format(region=REGION, **VOLUMES)
        self.client = Mock(mirrors=list)

    def change(self, edit):
        self.text = edit(self.text)

    def steps(self, name="groupware"):
        return backups.plan_steps(self, name, adds_mirror=False)


@pytest.mark.usefixtures("aws_server")
def test_options_set_only_their_own_keys_and_can_be_repeated():
    assert LocalCluster().steps() == []
    first = LocalCluster("--backup-every", "2d")
    assert tables.command_line(first.options).endswith("--backup-every 48h")
    first.steps()[0].apply()
    second = LocalCluster("--copy-backups-to", "us-west-2", text=first.text)
    (step,) = second.steps()
    assert (step.done, "AWS bills" in step.detail) == (False, True)
    step.apply()
    assert tomllib.loads(second.text)["hierarchy"]["groupware"]["backup"] == {
        "every": "48h",
        "copy_to": "us-west-2",
    }
    assert second.steps()[0].done


@pytest.mark.usefixtures("aws_server")
def test_schedule_is_set_for_a_disk_whose_volume_only_its_node_knows():
    text = CONFIG.format(region=REGION, **VOLUMES | {"second": "/dev/sdf"})
    cluster = LocalCluster("--backup-every", "24h", text=text)
    details = MirrorDetails(disk=DiskDetails(path="/dev/sdf", state="ok", volume="vol-0b"))
    nodes = {"db-02": MirrorOnNode(standing="alive", in_sync=True, details=details)}
    cluster.client = Mock(mirrors=lambda: [Mock(tag="mirror-dir1", nodes=nodes)])
    cluster.steps()[0].apply()
    assert cluster.steps()[0].done
    assert '"/dev/sdf"' in cluster.text


def test_schedule_is_refused_without_a_mirror_ebs_volumes_or_permission(aws_server):
    option = ("--backup-every", "24h")
    with pytest.raises(StepError, match="no mirror"):
        LocalCluster(*option).steps("other")
    text = CONFIG.format(region=REGION, **VOLUMES | {"second": "/dev/sdf"})
    with pytest.raises(StepError, match="not known to be EBS volumes"):
        LocalCluster(*option, text=text).steps()[0].apply()
    with pytest.raises(StepError, match="cluster itself is in"):
        LocalCluster("--copy-backups-to", REGION).steps()
    rule = Rule(operation="ec2:DescribeSnapshots", fault="error", status=403, code="UnauthorizedOperation")
    aws_server.control.set_faults(rule)
    cluster = LocalCluster(*option)
    with pytest.raises(StepError) as raised:
        cluster.steps()[0].apply()
    assert "--with-backups" in raised.value.hint
    assert "backup" not in cluster.text


@pytest.mark.parametrize(
    ("every", "keys", "reach"),
    [("15min", "", "3.25 h"), ("24h", "", "13 days"), ("1h", "keep_days = 30", "30 days")],
)
def test_plan_says_how_far_back_the_backups_reach(every, keys, reach):
    text = CONFIG.format(region=REGION, **VOLUMES) + f'[hierarchy.groupware.backup]\nevery = "6h"\n{keys}'
    (step,) = LocalCluster("--backup-every", every, text=text).steps()
    assert step.summary.endswith(f"reach back {reach}")
