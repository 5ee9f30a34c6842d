"""Tests of the Terraform modules in isolation: formatting, validation, READMEs and their
tests/*.tftest.hcl.
"""

import json
import re
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT
from tests.terraform import tool
from tests.terraform.write_tables import readme, tables

FOLDERS = [*(f"modules/{name}" for name in tool.MODULES), *tool.ROOTS]
# Terraform 1.11 cannot mock the ephemeral resource that the other modules contain. test_lab.py covers them.
MOCKED = [each for each in FOLDERS if (PROJECT / "terraform" / each / "tests").is_dir()]
INVALID_VARIABLES = {
    "name": "Garoon",
    "region": "tokyo",  # An invalid region ensures that the provider is never configured.
    "zone_letters": ["a", "a"],
    "image_id": "debian-12",
    "node_type": "large",
    "device": "first interface",
    "preset": "eager",
    "data_volume_gib": 0,
    "data_volume_iops": 100,
    "data_volume_throughput": 125.5,
    "private_zone": "groupware",
    "endpoint": "http://aws.example.com",
}


def test_everything_is_formatted(modules: Path) -> None:
    assert tool.terraform(modules, "fmt", "-check", "-recursive", "-diff") == ""


def test_lab_validates_without_warnings_for_each_provider_version(modules_of_each: Path) -> None:
    told = json.loads(tool.terraform(modules_of_each / "lab", "validate", "-json"))
    assert told["valid"]
    assert told["diagnostics"] == []


@pytest.mark.parametrize("folder", MOCKED)
def test_module_passes_its_terraform_tests(modules: Path, folder: str) -> None:
    report = tool.terraform(modules / folder, "test")
    passed = re.search(r"Success! (\d+) passed, 0 failed\.", report)
    assert passed, report
    written = "".join(path.read_text() for path in (modules / folder / "tests").glob("*.tftest.hcl"))
    assert int(passed[1]) == len(re.findall(r"^run ", written, re.MULTILINE))


def test_instances_are_created_after_their_outbound_routes(modules: Path) -> None:
    before = tool.transitive_dependencies(tool.terraform(modules / "lab", "graph", "-type=plan"))
    for instance, way in (
        ("module.cluster.module.node.aws_instance.this", "nodes"),
        ("aws_instance.host", "app"),
    ):
        assert f"module.network.aws_route.out_of_{way} (expand)" in before[f"{instance} (expand)"]


def test_plan_reports_all_invalid_variables_at_once(modules: Path) -> None:
    package = {"source": "https://packages.example.com/kagemusha.deb", "sha256": "0" * 64}
    (modules / "lab/wrong.tfvars.json").write_text(json.dumps(INVALID_VARIABLES | {"package": package}))
    with pytest.raises(tool.TerraformError) as failed:
        tool.terraform(modules / "lab", "plan", "-var-file=wrong.tfvars.json")
    said = (modules / "lab/plan.log").read_text()
    refused = [name for name in INVALID_VARIABLES if f"var.{name} is " in said]
    assert refused == list(INVALID_VARIABLES), failed.value


def test_terraform_tests_detect_broken_module(modules: Path, tmp_path: Path) -> None:
    folder = tool.copy_modules(tmp_path) / "modules/arbiter"
    main = folder / "main.tf"
    main.write_text(main.read_text().replace('"PAY_PER_REQUEST"', '"PROVISIONED"').replace('"id"', '"key"'))
    tool.initialise_like(modules / "lab", folder)
    with pytest.raises(tool.TerraformError, match="must have the partition key id"):
        tool.terraform(folder, "test")


@pytest.mark.parametrize("folder", FOLDERS)
def test_readme_tables_match_variables_and_outputs(folder: str) -> None:
    place = PROJECT / "terraform" / folder
    assert (place / "README.md").read_text() == readme(place), "python -m tests.terraform.write_tables"


def test_variable_without_description_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "variables.tf").write_text('variable "name" {\n  type = string\n}\n')
    with pytest.raises(ValueError, match="name: no description"):
        tables(tmp_path)
