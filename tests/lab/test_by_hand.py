"""Tests that follow docs/tutorials/by-hand.md on two Debian instances with a real mirror."""

import re

import pytest

from tests.lab.disk import some
from tests.lab.instances import Instances
from tests.lab.page import CLIENT, Step, steps
from tests.lab.postgresql_example import WAIT_TIMEOUT_S, adapt_to_lab
from tests.lab.test_postgresql import start_instances
from tests.machines.machine import PROJECT

PAGE = (PROJECT / "docs/tutorials/by-hand.md").read_text()
STEPS = steps(PAGE)


def send(lab: Instances, step: Step) -> list[str]:
    assert step.nodes == (CLIENT,)
    return lab.vpc.run("bash", "-euc", f"{step.text.strip()} --silent", timeout_s=WAIT_TIMEOUT_S).split()


@pytest.mark.quick
def test_every_block_of_the_tutorial_names_its_host() -> None:
    assert PAGE.count("```sh") == len(STEPS)


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.timeout(1_800)
def test_hand_written_hierarchy_keeps_its_entries_in_a_switchover_and_a_power_cut(
    request: pytest.FixtureRequest,
) -> None:
    with start_instances(request) as cluster:
        lab = cluster.lab
        *setup, first, switchover, second, third = STEPS
        adapted = [Step(step.nodes, adapt_to_lab(step.text, lab)) for step in setup]
        output = "".join(cluster.run_steps(*adapted))
        print(output)
        (order,) = re.findall(r"^start order of .*$", PAGE, re.MULTILINE)
        assert order in output
        assert send(lab, first) == ["first"]
        cluster.run_steps(switchover)
        assert send(lab, second) == ["first", "second"]
        cluster.wait_granted("db-02")
        lab.power_cut("db-02", some(seed=0))
        cluster.wait_in_service("db-01")
        assert send(lab, third) == ["first", "second", "third"]
