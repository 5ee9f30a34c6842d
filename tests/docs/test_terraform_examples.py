"""Tests of the settings that operators copy from the Terraform examples."""

import json
import re
from pathlib import Path

import pytest

from agent.core.effects import Kind

TERRAFORM = Path(__file__).parents[2] / "terraform"


@pytest.mark.parametrize(
    "name", ["examples/efs/main.tf", "examples/existing-vpc/main.tf", "modules/cluster/README.md"]
)
def test_example_sends_incidents_and_only_the_faults_that_open_none(name: str) -> None:
    (notices,) = re.findall(r"(?m)^ +notices += (\[.*\])$", (TERRAFORM / name).read_text())
    kinds = {Kind(kind) for kind in json.loads(notices)}
    assert kinds == set(map(Kind, ("incident", "announced", "backup-missing", "duty-broke")))
