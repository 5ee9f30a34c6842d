"""Follows docs/how-to/upgrade.md from the last release and back, while clients write to the cluster.

The tests build on each other. With `-s`, each step prints its lost writes, failed requests, longest stall and
notifications.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from agent.backups.retention import TESTED
from tests.lab.packaged_cluster import Disruption, PackagedCluster
from tests.lab.upgrade_steps import (
    DOWNGRADE_COMMAND,
    MARKS,
    UPGRADE_COMMAND,
    install,
    plan,
    plan_with_new_package,
    require_backups,
    run_last_release,
    switch_over,
    undisturbed,
)
from tests.released.checkout import PREVIOUS_RELEASE, recorded

pytestmark = MARKS

RELEASED_KINDS = set(recorded(PREVIOUS_RELEASE, "offered.json")["words"]["Kind"].values())
# The lab is no production system, so the doctor finds problems under every release.
DOCTOR = "kage doctor --json 2>doctor.log || [ $? = 1 ]"
# This leaves 8 % of the system disk free, which raises a warning but keeps a standby ready.
FILL_DISK = "fallocate --length $(($(stat --file-system --format '%S * (%a - %b * 8 / 100)' /))) /filler"
READ_STATE = """
kage config history
kage events --severity warning --limit 1000
journalctl --output cat _SYSTEMD_INVOCATION_ID=$(systemctl show --value --property InvocationID kagemusha)
"""
# Like a DHCP client, this unit takes the network down before systemd kills the disk server.
STOP_NETWORK_AT_SHUTDOWN = """
systemd-run --unit link --remain-after-exit --property Before=network.target \
    --property Before=kagemusha.service --property 'ExecStop=/bin/ip link set eth0 down' true
"""


@pytest.fixture(scope="module")
def shop(request: pytest.FixtureRequest) -> Iterator[PackagedCluster]:
    """Provide a cluster that the last release has set up."""
    yield from run_last_release(PackagedCluster, request)


@pytest.fixture(scope="module", autouse=True)
def old_findings(shop: PackagedCluster) -> Counter[tuple[str, str, str]]:
    """Provide the findings of `kage doctor` before the upgrade."""
    return count_findings(run_doctor(shop))


@pytest.fixture(scope="module")
def expected_pages(shop: PackagedCluster) -> set[str]:
    """Provide the IDs of the incidents that the set-up or an injected fault has opened."""
    return list_pages(shop)


@pytest.fixture(autouse=True)
def _no_other_page(shop: PackagedCluster, expected_pages: set[str]) -> Iterator[None]:
    """Print the notifications of a test, and fail it if it has opened an incident without a fault."""
    earlier = len(shop.webhook.messages())
    yield
    for message in shop.webhook.messages()[earlier:]:
        print(f"webhook: {message['node']} {message['kind']}: {message['text']}", flush=True)
    unexpected = list_pages(shop) - expected_pages
    expected_pages |= unexpected  # Only one test fails for each page.
    assert not unexpected


def list_pages(shop: PackagedCluster) -> set[str]:
    """Return the IDs of all incidents that the webhook has received."""
    return {message["incident_id"] for message in shop.webhook.messages() if message["incident_id"]}


def list_kinds(shop: PackagedCluster) -> set[str]:
    """Return the kinds of all notifications that the webhook has received."""
    return {message["kind"] for message in shop.webhook.messages()}


def run_doctor(shop: PackagedCluster) -> dict[str, Any]:
    """Return the report of `kage doctor` on each node."""
    return {node: json.loads(output) for node, output in shop.run_on_both(DOCTOR).items()}


def count_findings(reports: dict[str, Any]) -> Counter[tuple[str, str, str]]:
    """Count the doctor's results other than "ok" by node, check and outcome."""
    return Counter(
        (node, row["check"], row["outcome"])
        for node, report in reports.items()
        for row in report["rows"]
        if row["outcome"] != "ok"
    )


def test_upgrade_needs_no_action_and_disturbs_no_client(shop: PackagedCluster) -> None:
    with undisturbed(shop, "upgrade"):
        steps = plan_with_new_package(shop, shop.standby)
        assert re.findall(r"^# (db-\d+),", steps, re.MULTILINE) == [shop.standby, shop.owner]
        assert steps.count(f"apt install ./{shop.new.name}\n") == 2
        assert "before" not in plan_with_new_package(shop, shop.owner).lower()
        install(shop, UPGRADE_COMMAND, shop.new)


def test_upgraded_cluster_has_only_new_notes_and_sends_nothing(
    shop: PackagedCluster, old_findings: Counter[tuple[str, str, str]]
) -> None:
    earlier = shop.webhook.messages()
    with undisturbed(shop, "checks after the upgrade"):
        shop.run_on_both("kage check")
        reports = run_doctor(shop)
    assert not count_findings(reports) - old_findings
    # The agents have measured the free space, so they had their chance to warn.
    assert all(shop.api(node).status().filesystems for node in shop.guests)
    assert shop.webhook.messages() == earlier


def test_upgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    switch_over(shop, "after the upgrade")


def test_upgraded_nodes_test_the_old_backup_and_take_a_new_one(shop: PackagedCluster) -> None:
    (old_backup,) = shop.images
    with undisturbed(shop, "backups after the upgrade"):
        shop.run_with_volumes(shop.standby, "kage mirror restore shop --test")
        shop.query("CREATE TABLE backed_up AS SELECT 42 AS answer")
        shop.run_with_volumes(shop.owner, "kage mirror snapshot --hierarchy shop")
    assert shop.snapshot_tags(old_backup)[TESTED].endswith(" passed")
    require_backups(shop, 2)


def test_reboot_of_standby_disturbs_no_client(shop: PackagedCluster) -> None:
    shop.run(shop.standby, STOP_NETWORK_AT_SHUTDOWN)
    with shop.under_load("shutdown of the standby") as during_shutdown:
        shop.shut_down_standby()
    with shop.under_load("return of the standby") as during_return:
        shop.boot_standby()
    assert during_shutdown == during_return == Disruption()


def test_upgraded_cluster_sends_new_notifications_only_for_faults(
    shop: PackagedCluster, expected_pages: set[str]
) -> None:
    """The faults are the control for the other tests, and leave records that the downgrade must survive."""
    assert list_kinds(shop) <= RELEASED_KINDS
    earlier = len(shop.webhook.messages())

    def list_states() -> list[str]:
        messages = shop.webhook.messages()[earlier:]
        return [message["incident_state"] for message in messages if message["incident_id"]]

    with shop.under_load("crash of the application"):
        shop.run(shop.standby, FILL_DISK)
        shop.run(shop.owner, "systemctl kill --signal KILL app")
        shop.wait(lambda: "space-low" in list_kinds(shop), "the webhook has the warning about space")
        shop.run(shop.standby, "rm /filler")
        shop.wait(lambda: "resolved" in list_states(), "the incident is resolved")
    pages = list_pages(shop) - expected_pages
    expected_pages |= pages
    assert len(pages) == 1


def test_downgrade_disturbs_no_client(shop: PackagedCluster) -> None:
    with undisturbed(shop, "downgrade"):
        assert "before downgrading" not in plan(shop, shop.owner, shop.old)
        install(shop, DOWNGRADE_COMMAND, shop.old)


def test_downgraded_nodes_read_what_the_new_release_has_stored(
    shop: PackagedCluster, old_findings: Counter[tuple[str, str, str]]
) -> None:
    for output in shop.run_on_both(READ_STATE).values():
        assert "space-low" in output
        assert not re.search(r"Cannot read|damaged|Traceback", output)
    assert not count_findings(run_doctor(shop)) - old_findings


def test_downgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    switch_over(shop, "after the downgrade")


def test_downgraded_owner_restores_the_backup_of_the_new_release(shop: PackagedCluster) -> None:
    require_backups(shop, 2)
    shop.query("DROP TABLE backed_up")
    shop.run_with_volumes(shop.owner, "echo shop | kage mirror restore shop")
    shop.wait_protected()
    assert shop.query("SELECT answer FROM backed_up").split() == ["42"]
