"""Tests the diagnostic commands `kage replay`, `events`, `timeline`, `ready` and `check` in a real
cluster.
"""

import json
from typing import Any

import pytest

from agent.storage.replay import DIFFERENT
from tests.cluster.cluster import GRANT_MS, TIMEOUT_S, Cluster
from tests.machines.lab import CONFIG, HIERARCHY
from tests.machines.machine import CommandFailedError
from tests.support.capabilities import ROOT, needs
from tests.support.messages import english, opening

pytestmark = pytest.mark.cluster


def test_journal_replay_of_failover_reproduces_decisions(cluster: Cluster) -> None:
    cluster.power_off("db-01")
    cluster.wait_in_service("db-02")
    cluster.agents["db-02"].stop()  # Stopping the agent flushes its journal.
    lines: list[str] = cluster.kage("db-02", "replay", "/mnt/disk/state/journal/journal-0.jsonl")
    assert lines[0].startswith("Journal of node db-02, ")
    assert not [line for line in lines if DIFFERENT in line or "is truncated" in line]
    # db-02 may have been the first owner at startup.
    story = "\n".join(lines).rpartition("ownership-released")[2]
    found = [
        story.index(each)
        for each in (
            f"peer-lost db-01: {opening('silent')}",
            f"ownership-sought groupware db-01: {english('taking', why=english('reason-owner-lost'))}",
            "start restore of fs-dir1",
            "start restore of ip-vip",
            "in-service groupware",
        )
    ]
    assert found == sorted(found)


def test_events_of_dead_node_and_missed_events_are_replicated(cluster: Cluster) -> None:
    def told(on: str, *options: str) -> list[tuple[str, str]]:
        return [
            (each["node"], each["kind"]) for each in cluster.kage(on, "events", "--since", "1h", *options)
        ]

    cluster.wait_until(lambda: ("db-01", "in-service") in told("db-02"), TIMEOUT_S, "db-02 has heard of it")
    cluster.power_off("db-01")
    cluster.wait_in_service("db-02")
    assert ("db-01", "in-service") in told("db-02"), "from its own copy"
    assert ("db-01", "in-service") not in told("db-02", "--here")
    assert cluster.kage("db-02", "timeline")[0]["cause"] == "failover"

    cluster.start("db-01")
    cluster.wait_connected()
    failover = {("db-02", each) for each in ("peer-lost", "ownership-taken", "in-service")}
    cluster.wait_until(lambda: failover <= set(told("db-01")), TIMEOUT_S, "db-01 has heard of it")
    shown = cluster.kage("db-01", "timeline", "--of", HIERARCHY)[0]
    assert (shown["node"], shown["cause"], shown["complete"]) == ("db-02", "failover", True)
    (outage,) = (
        each
        for each in cluster.kage("db-01", "report")["hierarchies"][0]["spans"]
        if each["why"].startswith(f"db-01: {opening('silent')}")
    )
    assert outage["kind"] == "failure"
    assert GRANT_MS / 1_000 <= outage["length_s"] < TIMEOUT_S
    assert {node for node, _ in told("db-01", "--severity", "alarm", "--of", "db-01")} >= {"db-02"}


def test_standby_with_different_script_is_reported_not_ready(cluster: Cluster) -> None:
    found = list[Any]()

    def lacks(*tags: str) -> bool:
        (hierarchy,) = _kage_json(cluster, "db-01", "ready", HIERARCHY)
        (only,) = hierarchy["standbys"]
        assert only["node"] == "db-02"
        found[:] = only["shortfalls"]
        return only["ready"] is (not tags) and {each["about"] for each in found} == {*tags}

    cluster.wait_until(lacks, TIMEOUT_S, "db-02 is ready")
    script = cluster.disk("db-02") / "etc/script.sh"
    before = script.read_text()
    script.write_text(before + "# edited here alone\n")
    cluster.wait_until(lambda: lacks("cyde_5_0", "cyss_cbgrn"), TIMEOUT_S, "the difference is found")
    assert found[0]["problem"].startswith("the file /mnt/disk/etc/script.sh differs from that on db-01")
    cluster.wait_for_event(0, "db-02", "standby-not-ready")
    assert cluster.in_service("db-01"), "it is told, and nothing else"
    script.write_text(before)
    cluster.wait_until(lacks, TIMEOUT_S, "it is as it was")


@needs(ROOT)  # In a user namespace, the root directory has a foreign owner.
def test_check_reports_only_missing_route_table_and_script(cluster: Cluster) -> None:
    assert _check(cluster)["findings"] == []

    missing = "rtb-00000000000000000"
    cluster.write_config(
        cluster.api("db-01")
        .config()
        .text.replace(cluster.world.route_tables[1], missing)
        .replace('recover = "/mnt/disk/etc/script.sh"', 'recover = "/mnt/disk/etc/gone.sh"', 1),
        "db-01",
    )
    found = {each["tag"]: each for each in _check(cluster)["findings"]}
    assert missing in found.pop("route-vip")["problem"]
    assert "/mnt/disk/etc/gone.sh: No such file" in found.pop("cyss_cbgrn")["problem"]
    assert found == {}
    assert cluster.in_service("db-01"), "a check changes nothing"


def _check(cluster: Cluster) -> Any:
    return _kage_json(cluster, "db-01", "check", CONFIG)


def _kage_json(cluster: Cluster, node: str, *command: str) -> Any:
    try:
        return cluster.kage(node, *command)
    except CommandFailedError as failed:
        if failed.code != 1:  # Exit code 1 means that there are findings.
            raise
        return json.loads(failed.output)
