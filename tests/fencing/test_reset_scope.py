"""A node in a container says in advance that it would take its machine along."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from agent.fencing.reset_scope import FIRST, ResetScope, reach
from tests.machines.machine import PROJECT

OTHER = 0xF0000123  # the kernel numbers later namespaces from 0xF0000000


@pytest.mark.parametrize(
    ("namespace", "has_command", "sysrq_usable", "found"),
    [
        (FIRST, False, True, ResetScope.ITSELF),
        (
            FIRST,
            False,
            False,
            ResetScope.ITSELF,
        ),  # no container's doing: `last-means` of kage doctor tells it
        (FIRST, True, True, ResetScope.ITSELF),
        (OTHER, True, True, ResetScope.ITSELF),
        (OTHER, True, False, ResetScope.ITSELF),
        (OTHER, False, True, ResetScope.HOST),
        (OTHER, False, False, ResetScope.NOTHING),
        (None, True, True, ResetScope.ITSELF),
        (None, False, True, ResetScope.UNKNOWN),
        (None, False, False, ResetScope.UNKNOWN),
    ],
)
def test_what_goes_down_with_a_node(
    *, namespace: int | None, has_command: bool, sysrq_usable: bool, found: ResetScope
) -> None:
    assert reach(namespace, has_command=has_command, sysrq_usable=sysrq_usable) is found


@pytest.mark.skipif(os.geteuid() != 0, reason="a process namespace needs root")
def test_a_process_namespace_is_seen_from_inside() -> None:
    code = """
from agent.config.model import SelfFence
from agent.fencing.reset_scope import look
print(look(SelfFence()).wrong, look(SelfFence(command=("/bin/false",))).wrong)
"""
    argv = ("unshare", "--pid", "--fork", sys.executable, "-c", code)
    done = subprocess.run(argv, cwd=PROJECT, capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout, done.stderr) == ("True False\n", "")
