"""Tests that checkov's findings in the modules exactly match the documented exceptions.

An exception is a `# checkov:skip=CHECK:reason` comment inside the resource. checkov runs on a copy without
these comments, and its failed checks are compared with them. It is installed from its lock file into a
separate virtual environment, build/checkov.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT
from tests.support import locked_tools
from tests.terraform import tool

VENV = PROJECT / "build/checkov"
TIMEOUT_S = 500.0
RESOURCE = re.compile(r'^(?:resource|data) "(\w+)" "(\w+)" \{\n(.*?)^\}', re.MULTILINE | re.DOTALL)
EXCEPTION = re.compile(r"^ *# checkov:skip=(\w+):(.*)\n", re.MULTILINE)
Finding = tuple[str, str, str]  # check, file, resource


def run(*argv: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": os.environ["PATH"], "HOME": str(VENV), "LOG_LEVEL": "ERROR"}
    return subprocess.run(argv, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


@pytest.fixture(scope="module")
def checkov() -> str:
    """Install the locked version of checkov if necessary, and return the path of its program."""
    # Its dependency orjson has no wheel for Python 3.15.
    return str(locked_tools.install("checkov", "/usr/bin/python3") / "checkov")


def exceptions(root: Path) -> dict[Finding, str]:
    """Return the reason for each `checkov:skip` comment under `root`."""
    return {
        (check, f"/{file.relative_to(root)}", f"{kind}.{name}"): reason
        for file in root.rglob("*.tf")
        for kind, name, body in RESOURCE.findall(file.read_text())
        for check, reason in EXCEPTION.findall(body)
    }


def failed_checks(checkov: str, root: Path) -> set[Finding]:
    """Run checkov and return its failed checks. Several instances of one resource count once."""
    argv = ("-d", str(root), "--framework", "terraform", "--skip-download", "--compact", "--quiet")
    done = run(checkov, *argv, "--soft-fail", "--output", "json")
    assert done.returncode == 0, done.stderr[-2_000:]
    report = json.loads(done.stdout)
    assert report["summary"]["parsing_errors"] == 0
    assert report["summary"]["passed"] > 100
    return {
        (each["check_id"], each["file_path"], _type_and_name(each["resource"]))
        for each in report["results"]["failed_checks"]
    }


def _type_and_name(resource: str) -> str:
    """Reduce an address such as `module.node["db-01"].aws_instance.this` to `aws_instance.this`."""
    return ".".join(re.sub(r"\[[^]]*\]", "", resource).split(".")[-2:])


def test_checkov_findings_equal_documented_exceptions(checkov: str, tmp_path: Path) -> None:
    root = tool.copy_modules(tmp_path)
    explained = exceptions(root)
    assert all(len(reason) > 20 for reason in explained.values())
    for file in root.rglob("*.tf"):
        # checkov may evaluate this count as 0, and would then skip the node's role and its policies.
        file.write_text(EXCEPTION.sub("", file.read_text()).replace("  count = local.own_role\n", ""))
    assert failed_checks(checkov, root) == set(explained)
