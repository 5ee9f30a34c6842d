"""Tests of the `filesystem` kit on real filesystems, each in a private mount namespace. Requires root."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.filesystem.in_namespace import SCENARIOS
from tests.support.capabilities import LOOP_DEVICES, needs

pytestmark = [needs(LOOP_DEVICES), pytest.mark.slow]

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_passes_on_real_filesystem(name: str, tmp_path: Path) -> None:
    program = [sys.executable, "-W", "error", "-m", "tests.kits.filesystem.in_namespace", name, str(tmp_path)]
    done = subprocess.run(
        ["unshare", "--mount", "--propagation", "private", "--", *program],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
