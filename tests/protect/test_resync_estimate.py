"""Tests for the estimate of a full resync."""

import asyncio

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from agent.protect.data.resync_estimate import describe_full_resync

EBS = [f"/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0{digit}" for digit in "ab"]
DENIED = AwsError("DescribeVolumes", AwsFault.AUTH, "UnauthorizedOperation", "denied")
GP3 = [{"Throughput": 1_000}, {"Throughput": 500}]


@pytest.mark.parametrize(
    ("disks", "response", "limit", "expected"),
    [
        (EBS, GP3, 0, "1.0 TiB in about 35 min at 500 MiB/s (the throughput of the slowest EBS volume)"),
        (EBS, GP3, 1 << 30, "at 500 MiB/s"),
        (EBS, GP3, 50 << 20, "6 h at 50.0 MiB/s (the mirror's resync_limit)"),
        (EBS, [GP3[0], {"VolumeType": "io2"}], 0, "assumed, because EBS reports"),
        (EBS, DENIED, 0, "assumed, because the optional ec2:DescribeVolumes failed with Unauthorized"),
        ([EBS[0], "/dev/vda"], None, 0, "2 h at 125 MiB/s (gp3's default is assumed, because a disk's name"),
    ],
)
def test_estimate_names_the_source_of_its_rate(monkeypatch, disks, response, limit, expected):
    async def ec2(_session, operation, **parameters):
        assert (operation, parameters) == ("describe_volumes", {"VolumeIds": ["vol-0a", "vol-0b"]})
        if isinstance(response, AwsError):
            raise response
        return {"Volumes": response}

    monkeypatch.setattr(AwsSession, "ec2", ec2)
    assert expected in asyncio.run(describe_full_resync("data", 1 << 40, disks, region=None, limit=limit))
