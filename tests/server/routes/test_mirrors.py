"""Tests for the mirror status routes, which combine the details from every node and add warnings with
remedies.
"""

from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import AnswerReport, StatusReport
from agent.api.reports.mirrors import LegDetails, MirrorReport
from agent.core.ids import HierarchyId
from agent.server.backend import kit_queries
from tests.api.example_reports import peer
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import (
    ALONE,
    BOTH,
    COPYING,
    GIB,
    HELD,
    IN_SYNC,
    TAG,
    kit_details,
    lost_peer,
    mirrored,
    replica_view,
    source_details,
    target_details,
)

GROUPWARE = HierarchyId("groupware")


@pytest.fixture
def client(agent: FakeAgent, socket_path: Path) -> AgentClient:
    agent.statuses = [BOTH]
    agent.details = {"db-01": source_details(**IN_SYNC), "db-02": target_details()}
    return AgentClient(socket_path)


def test_mirror_report_includes_details_from_every_node(client: AgentClient) -> None:
    (mirror,) = client.mirrors()
    assert mirror == client.mirror(TAG)
    assert (mirror.hierarchy, mirror.owner, mirror.in_service) == ("groupware", "db-01", True)
    assert mirror.in_sync == ["db-01", "db-02"]
    assert mirror.remarks == []
    leg = mirror.leg("db-02")
    assert leg is not None
    assert (leg.state, leg.lacks_bytes, leg.address) == ("in-sync", 0, "10.0.6.4")
    assert leg.last_resync is not None
    assert leg.last_resync.bytes == 22_020_096
    assert {name: on.details and on.details.role for name, on in mirror.nodes.items()} == {
        "db-01": "source",
        "db-02": "target",
    }


def test_hung_node_does_not_hide_details_of_other_nodes(
    agent: FakeAgent, client: AgentClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kit_queries, "QUERY_TIMEOUT_S", 0.05)
    agent.details["db-02"] = None
    mirror = client.mirror(TAG)
    assert mirror.leg("db-02") is not None
    assert (mirror.nodes["db-02"].details, mirror.nodes["db-02"].trouble) == (
        None,
        "no response within 0.05 s",
    )


def test_peer_timeout_limits_wait_for_hung_peer(agent: FakeAgent, client: AgentClient) -> None:
    agent.details["db-02"] = None
    (mirror,) = client._get("/v1/mirrors?peer_timeout_ms=50", list[MirrorReport])
    assert mirror.leg("db-02") is not None
    assert mirror.nodes["db-02"].trouble == "no response within 0.05 s"
    with pytest.raises(ApiError, match="not an integer from 0 to 6000"):
        client._get("/v1/mirrors?peer_timeout_ms=6001", list[MirrorReport])


@pytest.mark.parametrize(
    ("text", "trouble"),
    [
        ("", "the recovery kit returned details that this version cannot parse"),
        ("[]", "the recovery kit returned details that this version cannot parse"),
        ('{"legs": 7}', "the recovery kit returned details that this version cannot parse"),
        (
            '{"legs": [{"state": "in-sync"}]}',
            "the recovery kit returned details that this version cannot parse",
        ),
    ],
)
def test_malformed_kit_details_are_reported_as_node_error(
    agent: FakeAgent, client: AgentClient, text: str, trouble: str
) -> None:
    agent.details["db-01"] = AnswerReport(accepted=True, text=text)
    mirror = client.mirror(TAG)
    assert mirror.nodes["db-01"].trouble.startswith(trouble)
    assert mirror.nodes["db-02"].details is not None


def test_kit_details_tolerate_unknown_and_missing_fields(agent: FakeAgent, client: AgentClient) -> None:
    agent.details["db-01"] = kit_details(
        role="source", colour="blue", legs=[{"node": "db-02", "state": "dozing"}]
    )
    leg = client.mirror(TAG).leg("db-02")
    assert leg is not None
    assert (leg.state, leg.percent, leg.lacks_bytes) == ("dozing", None, None)


def fetch_remarks(agent: FakeAgent, client: AgentClient, seen: StatusReport, **details: Any) -> list[str]:
    agent.statuses, agent.details = [seen], {name.replace("_", "-"): each for name, each in details.items()}
    return client.mirror(TAG).remarks


ONLY_DB_01_SUFFIX = " (only db-01 currently has all the data)"


@pytest.mark.parametrize(
    ("seen", "details", "remark"),
    [
        (BOTH, {"db_01": source_details(**IN_SYNC), "db_02": target_details()}, ""),
        (ALONE, {"db_01": source_details(**COPYING), "db_02": target_details()}, ""),
        (HELD, {"db_01": target_details(), "db_02": target_details()}, ""),
        (
            mirrored(owner=None, phases=("stopped", "stopped")),
            {},
            (
                "no replica is in sync yet; choose the node that gets the "
                f"first replica: kage mirror create {TAG} "
                "NODE"
            ),
        ),
        (
            mirrored(owner=None, phases=("stopped", "stopped")),
            {"db_01": kit_details(job={"verb": "create", "state": "running"})},
            "",
        ),
        (
            mirrored(owner=None, phases=("stopped", "unknown"), other=lost_peer()),
            {},
            (
                "no replica is in sync yet, but the data on db-02 cannot be "
                "checked: first start db-02. If the data that cannot be checked is "
                f"lost, choose the node that gets the first replica: kage mirror create {TAG} NODE "
                "--lose-writes-of db-02"
            ),
        ),
        (
            mirrored(
                "db-02", owner=None, phases=("stopped", "stopped"), holds={"db-02": replica_view("foreign")}
            ),
            {},
            (
                "the replica on db-01 is missing writes that db-02 may have; the replica "
                "on db-02 does not exist (the disk holds other "
                "data): check the disk on db-02. If the data on the nodes that "
                "cannot be checked is lost, run: kage mirror "
                f"force {TAG} db-01"
            ),
        ),
        (
            mirrored("db-01", other=lost_peer()),
            {"db_01": source_details(state="unreachable")},
            (
                "writes continue without the replica on db-02. Start db-02, and its replica is resynced "
                f"automatically{ONLY_DB_01_SUFFIX}"
            ),
        ),
        (
            mirrored("db-01", "db-02", phases=("stopped", "unknown"), other=lost_peer()),
            {"db_01": target_details()},
            (
                "db-02 may have newer writes than db-01. Start db-02, or wait "
                "until a majority of the voters is available."
            ),
        ),
        (mirrored("db-01", "db-02", other=lost_peer()), {"db_01": source_details(**IN_SYNC)}, ""),
        (
            mirrored("db-02", owner="db-02", phases=("stopped", "unknown"), other=lost_peer()),
            {"db_01": target_details()},
            (
                "the replica on db-01 is missing writes that db-02 may "
                "have: start db-02. If the data on the nodes that cannot be checked is "
                f"lost, run: kage mirror force {TAG} db-01"
            ),
        ),
        (
            ALONE,
            {"db_01": source_details(state="paused"), "db_02": target_details()},
            (
                f"an operator paused replication to db-02. To resume it: kage mirror resume {TAG} "
                f"db-02{ONLY_DB_01_SUFFIX}"
            ),
        ),
        (
            ALONE,
            {
                "db_01": source_details(state="refused", why="it holds an ext4 filesystem"),
                "db_02": target_details(),
            },
            (
                "the disk on db-02 was rejected as a replica: it holds an ext4 "
                "filesystem. If you need none of the data on that disk, "
                f"erase the disk: kage mirror wipe {TAG} db-02{ONLY_DB_01_SUFFIX}"
            ),
        ),
        (
            mirrored("db-01", holds={"db-02": replica_view("blank")}),
            {"db_01": source_details(state="refused", why="it is too small"), "db_02": target_details()},
            f"the disk on db-02 was rejected as a replica: it is too small{ONLY_DB_01_SUFFIX}",
        ),
        (
            ALONE,
            {
                "db_01": source_details(state="unreachable", why="connection refused"),
                "db_02": target_details(),
            },
            (
                "the source cannot reach the replica on db-02, although the agent there responds: "
                f"connection refused{ONLY_DB_01_SUFFIX}"
            ),
        ),
        (
            ALONE,
            {
                "db_01": source_details(state="slow", why="the target took 800 ms per request"),
                "db_02": target_details(),
            },
            (
                "writes continue without the slow replica on db-02: the target "
                "took 800 ms per request. To retry now: kage "
                f"mirror resume {TAG} db-02{ONLY_DB_01_SUFFIX}"
            ),
        ),
        (
            ALONE,
            {"db_01": source_details(state="dropped"), "db_02": target_details()},
            (
                "db-02 is reachable, but its replica is missing writes and will "
                f"be resynced automatically{ONLY_DB_01_SUFFIX}"
            ),
        ),
        (
            BOTH,
            {
                "db_01": source_details(state="waiting", stalled_ms=3_400, why="no answer"),
                "db_02": target_details(),
            },
            "writes have been waiting 3 s for the replica on db-02: no answer",
        ),
        (
            BOTH,
            {"db_01": source_details(**IN_SYNC, answer_ms=2_340, slow_ms=2_340), "db_02": target_details()},
            (
                "the replica on db-02 takes 2340 ms to respond. To continue "
                f"without it: kage mirror pause {TAG} db-02"
            ),
        ),
        (BOTH, {"db_01": source_details(**IN_SYNC, encrypted=None), "db_02": target_details()}, ""),
        (
            BOTH,
            {"db_01": source_details(**IN_SYNC, encrypted=False), "db_02": target_details()},
            (
                "replication is not encrypted, so any user on a node can read and modify the "
                "other nodes' replicas. To enable encryption while the "
                f"service runs: kage mirror encrypt {TAG}"
            ),
        ),
        (
            ALONE,
            {"db_02": target_details()},
            f"the replica on db-02 is not in sync, and the source db-01 reports no reason{ONLY_DB_01_SUFFIX}",
        ),
        (
            BOTH,
            {
                "db_01": source_details(**IN_SYNC),
                "db_02": target_details(state="foreign", why="it holds LVM2"),
            },
            "/dev/disk/by-id/nvme-vol1 on db-02: it holds LVM2",
        ),
        (
            BOTH,
            {
                "db_01": kit_details(
                    role="source", job={"verb": "verify", "state": "failed", "text": "8 blocks"}
                )
            },
            "the mirror job `verify` failed on db-01: 8 blocks",
        ),
    ],
)
def test_each_mirror_problem_has_remark_with_remedy(
    agent: FakeAgent, client: AgentClient, seen: StatusReport, details: dict[str, Any], remark: str
) -> None:
    assert fetch_remarks(agent, client, seen, **details) == ([remark] if remark else [])


def test_replica_never_in_sync_warns_about_interrupted_create(agent: FakeAgent, client: AgentClient) -> None:
    holds = {"db-01": replica_view("whole"), "db-02": replica_view("blank")}
    use, interrupted = fetch_remarks(
        agent, client, mirrored(owner=None, phases=("stopped",) * 2, holds=holds)
    )
    assert use.startswith(f"no replica is in sync yet; use a complete replica: kage mirror force {TAG} db-01")
    assert interrupted == (
        "if `kage mirror create` was interrupted, repeat it with --overwrite "
        "instead of using `kage mirror force`"
    )


def test_witness_names_node_to_start_when_all_replicas_are_lost(
    agent: FakeAgent, client: AgentClient
) -> None:
    seen = mirrored("db-02", owner="db-02", phases=("unknown", "unknown"), other=lost_peer())
    away = [structs.replace(each, standing="lost") for each in seen.nodes]
    seen = structs.replace(seen, node="db-03", nodes=[*away, structs.replace(peer(), name="db-03")])
    assert fetch_remarks(agent, client, seen) == ["none of the mirror's nodes is reachable: start db-02"]


def test_unknown_mirror_tag_error_lists_existing_tags(client: AgentClient) -> None:
    with pytest.raises(ApiError) as caught:
        client.mirror("mirror-dir2")
    assert caught.value.hint == f"configured mirrors: {TAG}"


def test_leg_lag_falls_back_to_remaining_bytes() -> None:
    assert LegDetails(node="db-02", state="copying", bytes_left=7 * GIB).lacks_bytes == 7 * GIB
    assert LegDetails(node="db-02", state="copying", bytes_left=7 * GIB, lag_bytes=1).lacks_bytes == 1
    assert LegDetails(node="db-02", state="dropped").lacks_bytes is None


def test_leg_shows_copying_until_voters_record_it_in_sync(agent: FakeAgent, client: AgentClient) -> None:
    agent.statuses = [ALONE]
    mirror = client.mirror(TAG)
    assert (leg := mirror.leg("db-02")) is not None
    assert (leg.state, leg.lacks_bytes, mirror.nodes["db-02"].in_sync) == ("copying", 0, False)


def test_in_sync_set_is_read_after_kits_respond(
    agent: FakeAgent, client: AgentClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    tell = agent._kit_details

    async def answer(node: str) -> AnswerReport:
        agent.statuses = [BOTH]  # The voters record db-02 as in sync during the query.
        return await tell(node)

    agent.statuses = [ALONE]
    monkeypatch.setattr(agent, "_kit_details", answer)
    mirror = client.mirror(TAG)
    assert (leg := mirror.leg("db-02")) is not None
    assert (leg.state, mirror.nodes["db-02"].in_sync) == ("in-sync", True)


def test_leg_is_none_without_source_details() -> None:
    report = MirrorReport(
        tag=TAG, kit="mirror", hierarchy="g", owner=None, in_service=False, in_sync=[], nodes={}
    )
    assert report.leg("db-02") is None


def test_leg_on_another_comm_path_gets_a_remark(agent: FakeAgent, client: AgentClient) -> None:
    on_path, off_path = (source_details(**IN_SYNC, preferred_address=at) for at in ("10.0.6.4", "10.0.7.4"))
    assert fetch_remarks(agent, client, BOTH, db_01=on_path, db_02=target_details()) == []
    (remark,) = fetch_remarks(agent, client, BOTH, db_01=off_path, db_02=target_details())
    assert remark.startswith("replication to db-02 uses 10.0.6.4 instead of 10.0.7.4")
    assert remark.endswith(f"To force that, at the cost of a resync: kage mirror resync {TAG} db-02")


@pytest.mark.parametrize("rest", [" has unrecognised content", ": its superblock is damaged"])
def test_remark_names_the_disk_once_if_the_reason_starts_with_it(
    agent: FakeAgent, client: AgentClient, rest: str
) -> None:
    why = f"/dev/disk/by-id/nvme-vol1{rest}"
    refused = target_details(state="foreign", why=why)
    assert fetch_remarks(agent, client, BOTH, db_01=source_details(**IN_SYNC), db_02=refused) == [
        f"db-02: {why}"
    ]


@pytest.mark.parametrize("verb", ["create", "wipe"])
def test_mistyped_disk_name_reaches_no_kit(agent, client, verb):
    agent.details = {"db-01": source_details(**IN_SYNC), "db-02": target_details()}
    with pytest.raises(ApiError, match=r"confirmation: this is not the name of the disk. Type db-02:/dev/"):
        client.ask_mirror(TAG, verb, {"node": "db-02", "confirmation": "db-02:/dev/other"})
    assert verb not in [command.verb for command in agent.commands]
