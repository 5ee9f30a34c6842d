"""Tests adding a comm path to a running cluster."""

import pytest

from tests.cluster.cluster import Cluster
from tests.machines.lab import NODES
from tests.machines.machine import wait_until
from tests.machines.reference import false_on_api_error
from tests.support.messages import english

pytestmark = [pytest.mark.cluster, pytest.mark.long]

PATH = '\n[comm_path.third]\npriority = 3\ndb-01 = "10.9.0.1"\ndb-02 = "10.9.0.2"\n'


def test_comm_path_needs_its_addresses_and_never_reports_a_loss_of_quorum(dark: Cluster) -> None:
    dark.start()
    dark.begin_on("db-01")
    dark.wait_settled("db-01")
    text = dark.api("db-02").config().text + PATH
    refusal = dark.api("db-02").apply_config(text, dry_run=False)
    assert english("path-address-missing", key="comm_path.third.db-01", address="10.9.0.1") in refusal.text

    for number, node in enumerate(NODES, 1):
        dark.machines[node].run("ip", "address", "add", f"10.9.0.{number}/24", "dev", "eth1")
    reports = [dark.api("db-02").apply_config(text, dry_run=False)]

    def has_ended() -> bool:
        reports.append(dark.api("db-02").config_change(reports[0].change))
        return reports[-1].outcome != "pending"

    wait_until(false_on_api_error(has_ended), 90, "the change has ended", 0.05)
    assert reports[-1].nodes == dict.fromkeys(NODES, "active")
    assert {
        report.text for report in reports if "quorum" in report.text or "unreachable" in report.text
    } == set()
