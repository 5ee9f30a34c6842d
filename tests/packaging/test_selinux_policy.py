"""Guards that an installation leaves the host's SELinux policy alone."""

import re

import pytest

from tests.machines.machine import PROJECT

pytestmark = pytest.mark.quick


def test_installation_neither_loads_a_policy_nor_changes_the_mode() -> None:
    """Other tests install the package on the host's kernel, where a policy would apply to the whole host."""
    files = [path for top in ("packages/scripts", "systemd") for path in (PROJECT / top).rglob("*")]
    commands = re.compile(r"\b(semodule|semanage|load_policy|setenforce|setsebool)\b|/sys/fs/selinux")
    assert PROJECT / "packages/scripts/common.sh" in files
    assert [path for path in files if path.is_file() and commands.search(path.read_text("latin-1"))] == []
