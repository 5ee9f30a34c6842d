"""Tests that an incomplete response of EC2 makes only the affected facts unavailable."""

import asyncio
from collections import defaultdict
from ipaddress import ip_address
from unittest.mock import AsyncMock

import pytest

from agent.doctor.collect import describe_cloud
from agent.doctor.contract import FactUnavailableError, require_fact


@pytest.mark.parametrize(("field", "fact"), [("SubnetId", "interfaces"), ("CidrBlock", "vpcs")])
def test_missing_field_is_reported_instead_of_raised(field, fact):
    item = {
        "NetworkInterfaceId": "eni-1",
        "VpcId": "vpc-1",
        "SubnetId": "subnet-1",
        "CidrBlock": "10.0.0.0/16",
        "PrivateIpAddresses": [{"PrivateIpAddress": "10.0.0.1"}],
    }
    del item[field]
    aws = AsyncMock()
    aws.ec2.return_value = defaultdict(list, NetworkInterfaces=[item], Vpcs=[item])
    cloud = asyncio.run(describe_cloud(aws, [ip_address("10.0.0.1")]))
    with pytest.raises(FactUnavailableError, match=f"lacks the field '{field}'"):
        require_fact(getattr(cloud, fact))
