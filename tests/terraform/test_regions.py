"""Tests that cluster.toml and the Terraform variables accept every region that botocore knows."""

import re
from pathlib import Path

import msgspec
import pytest
from botocore.session import Session

from agent.config.tables import Region
from tests.machines.machine import PROJECT

REGIONS = [
    region
    for partition in Session().get_available_partitions()
    for region in Session().get_available_regions("ec2", partition)
]


def pattern(file: Path, variable: str) -> re.Pattern[str]:
    """Return the regular expression with which `file` validates a Terraform variable."""
    found = re.search(rf'regex\("([^"]+)", var\.{variable}\)', file.read_text())
    assert found is not None, file
    return re.compile(found[1])


@pytest.mark.parametrize("region", REGIONS)
def test_every_known_region_is_accepted(region: str) -> None:
    assert msgspec.convert(region, Region) == region
    terraform = PROJECT / "terraform"
    assert pattern(terraform / "lab/variables.tf", "region").match(region)
    assert pattern(terraform / "modules/node/variables.tf", "zone").match(f"{region}a")
