"""Tests for the Prometheus metrics: their format, their values and their documentation."""

import http.client
import re
import socket
from pathlib import Path

import msgspec
import pytest
from msgspec import structs

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import ArbiterView, Counters, StatusReport, TaskView
from agent.api.reports.backup_view import Backup
from agent.api.reports.condition_view import ConditionView
from agent.api.reports.filesystem_view import FilesystemView
from agent.api.reports.mirrors import LEG_STATES
from agent.api.reports.pools import InstanceView, MonitoringStatus, PolicyStatus, PoolShown
from agent.server.backend import evidence
from agent.server.prometheus import METRICS, PREFIX
from tests.api import pool_reports
from tests.api.example_reports import path, peer
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import (
    COPYING,
    GIB,
    IN_SYNC,
    TAG,
    lost_peer,
    mirrored,
    replica_view,
    source_details,
    target_details,
)
from tests.api.mirror_reports import kit_details as response_from_kit
from tests.api.pool_reports import with_balancer
from tests.server.exposition import Family, parse_exposition

DOCS = Path(__file__).parents[2] / "docs" / "reference" / "metrics.md"
MIRROR = {"hierarchy": "groupware", "resource": TAG}
LEG = {**MIRROR, "target": "db-02"}
WATCHED = MonitoringStatus(
    pools=[
        PoolShown(
            name="shop",
            mode="automatic",
            least=2,
            most=3,
            instances=[
                InstanceView(node="app-01", belongs=True, state="up", cpu=0.48, memory_free_mib=2),
                InstanceView(node="app-02", belongs=True, state="lost", cpu=0.5, memory_free_mib=9),
            ],
            load=0.61,
            left=1,
            halted=True,
        )
    ],
    policies=[PolicyStatus(policy="leak", name="shop", node="app-01", breached=True, restarts=2)],
)


def full_status() -> StatusReport:
    """Return a status that produces samples in every metric family."""
    paths = [path("eni-0"), path("eni-1", "down", None, 100.0)]
    seen = mirrored("db-01", other=peer(paths=paths, comm="warning"))
    counters = Counters(heartbeats_sent=12, heartbeats_heard=11, dropped={"key": 3})
    arbiter = ArbiterView(kind="dynamodb", trouble="throttled")
    return structs.replace(with_balancer(seen), counters=counters, arbiter=arbiter, warnings=["careful"])


@pytest.fixture
def client(agent: FakeAgent, socket_path: Path) -> AgentClient:
    agent.statuses = [full_status()]
    both = msgspec.json.decode(source_details(**COPYING).text) | pool_reports.balancer_details("down")
    both["cache_mib"] = 64
    agent.details = {"db-01": response_from_kit(**both), "db-02": target_details()}
    agent.watched_state = WATCHED
    backup = Backup(
        id="s",
        hierarchy="groupware",
        region="r",
        taken_time=1,
        state="complete",
        snapshots={},
        scheduled=True,
    )
    changes = ({"state": "pending"}, {"scheduled": False}, {})
    agent.backups = [structs.replace(backup, taken_time=9 - age, **own) for age, own in enumerate(changes)]
    agent.backups.append(backup)
    return AgentClient(socket_path)


def families(client: AgentClient) -> dict[str, Family]:
    """Return the agent's metric families by name, without the common prefix."""
    return {name.removeprefix(PREFIX): each for name, each in parse_exposition(client.metrics()).items()}


def test_backup_time_is_that_of_the_newest_complete_scheduled_backup(client: AgentClient) -> None:
    assert 'kagemusha_backup_timestamp_seconds{hierarchy="groupware",region="r"} 7\n' in client.metrics()


def test_every_metric_is_exported_and_documented_with_type_and_labels(
    agent: FakeAgent, client: AgentClient
) -> None:
    condition = ConditionView(node="db-01", kind="unguarded", subject="watchdog", text="no watchdog")
    filesystem = FilesystemView(
        path="/",
        node="db-01",
        measured_time=1,
        size_bytes=4,
        used_bytes=1,
        free_bytes=3,
        used_percent=25,
        inodes=9,
        free_inodes=8,
    )
    agent.statuses = [structs.replace(agent.status(), conditions=[condition], filesystems=[filesystem])]
    told = families(client)
    assert list(told) == list(METRICS)
    assert {name: (each.type, each.help) for name, each in told.items()} == METRICS
    rows = re.findall(r"^\| `kagemusha_(\w+)` \| (\w+) \| ([\w, ]*)\|", DOCS.read_text(), re.MULTILINE)
    documented = {name: (kind, set(filter(None, labels.strip().split(", ")))) for name, kind, labels in rows}
    assert len(rows) == len(documented)
    assert documented == {
        name: (each.type, {label for labels in each.samples for label, _ in labels})
        for name, each in told.items()
    }


@pytest.mark.parametrize(("state", "is_exported"), [("healthy", False), ("degraded", True)])
def test_slow_stop_is_a_condition_only_after_its_timeout(
    agent: FakeAgent, client: AgentClient, state: str, is_exported: bool
) -> None:
    view = ConditionView(node="db-01", kind="action-prolonged", subject="db", state=state, text="slow")
    agent.statuses = [structs.replace(agent.status(), conditions=[view])]
    assert ('kind="action-prolonged"' in client.metrics()) == is_exported


def test_cluster_metrics_match_status(client: AgentClient) -> None:
    told = families(client)
    about = {"cluster": "garoon", "node": "db-01", "quorum": "none"}
    assert told["agent_info"].value(**about, version="0.8.0", config_digest="0123456789ab") == 1
    assert told["peer_standing"].value(peer="db-02", standing="alive") == 1
    assert sum(told["peer_standing"].samples.values()) == 1
    assert told["path_up"].value(peer="db-02", path="eni-1") == 0
    assert told["path_rtt_seconds"].samples == {
        # The path that is down has no round-trip time.
        frozenset({("peer", "db-02"), ("path", "eni-0")}): 0.00082
    }
    assert told["path_loss_ratio"].value(peer="db-02", path="eni-1") == 1
    assert told["dropped_total"].value(reason="key") == 3
    assert told["arbiter_trouble"].value(kind="dynamodb") == 1
    assert told["hierarchy_owner"].value(hierarchy="groupware", node="db-01") == 1
    assert told["hierarchy_owner"].value(hierarchy="groupware", node="db-02") == 0
    assert told["hierarchy_in_service"].value(hierarchy="groupware") == 1
    assert told["hierarchy_term"].value(hierarchy="groupware") == 3
    on = {"hierarchy": "groupware", "resource": "ip-vip", "node": "db-02"}
    assert told["resource_state"].value(**on, state="OSU") == 1
    assert told["resource_state"].value(**on, state="ISP") == 0


def test_balancer_metrics_report_local_backend_state(client: AgentClient) -> None:
    told, of = families(client), {"hierarchy": "groupware", "resource": "lb-web", "pool": "shop"}
    assert told["pool_waiting"].samples == {frozenset(of.items()): 2}
    states = told["pool_member_state"]
    assert states.value(**of, member=pool_reports.SECOND, state="down") == 1
    assert states.value(**of, member=pool_reports.SECOND, state="up") == 0
    assert told["pool_member_answer_seconds"].value(**of, member=pool_reports.FIRST) == 0.041


def test_pool_and_health_policy_metrics_report_instance_state(client: AgentClient) -> None:
    told = families(client)
    states = told["instance_state"]
    assert states.value(pool="shop", node="app-01", state="up") == 1
    assert states.value(pool="shop", node="app-02", state="lost") == 1
    assert sum(states.samples.values()) == 2
    assert (told["roll_left"].value(pool="shop"), told["roll_halted"].value(pool="shop")) == (1, 1)
    assert told["worker_memory_free_bytes"].samples == {frozenset({("node", "app-01")}): 2 << 20}
    of = {"policy": "leak", "name": "shop", "node": "app-01"}
    assert (told["health_breached"].value(**of), told["health_restarts_total"].value(**of)) == (1, 2)


def test_mirror_metrics_report_resync_progress(client: AgentClient) -> None:
    told = families(client)
    assert told["mirror_in_sync"].value(**MIRROR, node="db-01") == 1
    assert told["mirror_in_sync"].value(**MIRROR, node="db-02") == 0
    assert told["mirror_size_bytes"].value(**MIRROR) == 100 * GIB
    assert {state: told["mirror_leg_state"].value(**LEG, state=state) for state in LEG_STATES} == {
        state: state == "copying" for state in LEG_STATES
    }
    assert told["mirror_leg_copied_ratio"].value(**LEG) == 0.432
    assert told["mirror_leg_left_bytes"].value(**LEG) == 57 * GIB
    assert told["mirror_leg_lag_bytes"].value(**LEG) == 57 * GIB
    assert told["mirror_leg_lag_seconds"].value(**LEG) == 394


def test_in_sync_replica_reports_zero_lag(agent: FakeAgent, client: AgentClient) -> None:
    agent.details["db-01"] = source_details(**IN_SYNC)
    told = families(client)
    assert told["mirror_leg_lag_bytes"].value(**LEG) == told["mirror_leg_lag_seconds"].value(**LEG) == 0
    assert "mirror_leg_copied_ratio" not in told


def test_replica_on_blank_disk_is_not_reported_in_sync(agent: FakeAgent, client: AgentClient) -> None:
    agent.statuses = [mirrored("db-01", "db-02", holds={"db-02": replica_view("blank")})]
    told = families(client)
    assert [told["mirror_in_sync"].value(**MIRROR, node=node) for node in ("db-01", "db-02")] == [1, 0]


def test_metrics_do_not_query_peers(agent: FakeAgent, client: AgentClient) -> None:
    agent.details["db-02"] = None  # A query to db-02 would hang.
    assert "mirror_leg_state" in families(client)


def test_scrape_uses_earlier_evidence_if_a_peer_is_slow(
    agent: FakeAgent, socket_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_degraded() -> bool:
        return families(AgentClient(socket_path))["health_state"].value(state="degraded") == 1

    assert not is_degraded()
    agent.pending_tasks = [TaskView(number=1, node="db-02", question="Move?")]
    assert is_degraded(), "the first scrape after a change has it"
    agent.pending_tasks = []
    assert not is_degraded()
    monkeypatch.setattr(evidence, "TIMEOUT_S", 3_600.0)
    agent.hangs = True
    assert not is_degraded()
    monkeypatch.setattr(evidence, "MAX_AGE_S", 0.0)
    assert is_degraded(), "without evidence, the conditions of the peer are unknown"


def test_metrics_omit_legs_on_target_and_unknown_peer_config(agent: FakeAgent, client: AgentClient) -> None:
    agent.statuses = [mirrored("db-01", other=structs.replace(lost_peer(), config_digest=""))]
    agent.details["db-01"] = target_details()
    told = families(client)
    assert not [name for name in told if "leg" in name]
    assert "peer_config_same" not in told
    assert told["peer_standing"].value(peer="db-02", standing="lost") == 1


def test_label_with_special_characters_round_trips(agent: FakeAgent, client: AgentClient) -> None:
    odd = 'a "quoted" \\path\\\nand {more}, ü'
    agent.statuses = [structs.replace(full_status(), cluster=odd)]
    (labels,) = families(client)["agent_info"].samples
    assert ("cluster", odd) in labels


def test_metrics_are_served_with_prometheus_content_type(client: AgentClient, socket_path: Path) -> None:
    connection = http.client.HTTPConnection("localhost", timeout=10)
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(10)
    connection.sock.connect(str(socket_path))
    try:
        connection.request("GET", "/v1/metrics")
        response = connection.getresponse()
        assert response.status == 200
        assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
        assert response.read().startswith(b"# HELP kagemusha_agent_info ")
    finally:
        connection.close()


def test_internal_error_in_metrics_raises_api_error(agent: FakeAgent, client: AgentClient) -> None:
    agent.status_error = ValueError("a detail")
    with pytest.raises(
        ApiError, match="the request failed with an internal error in the agent; this is a bug in Kagemusha"
    ):
        client.metrics()


@pytest.mark.parametrize(
    "text",
    [
        "kagemusha_x 1\n",
        "# HELP kagemusha_x words\n# TYPE kagemusha_x gauge\nkagemusha_x 1",
        "# TYPE kagemusha_x gauge\nkagemusha_x 1\n",
        '# HELP a words\n# TYPE a gauge\na{b="c"d="e"} 1\n',
        '# HELP a words\n# TYPE a gauge\na{b="c\\"} 1\n',
        "# HELP a words\n# TYPE a gauge\na 1\na 2\n",
        "# HELP a words\n# TYPE a counter\na 1\n",
        "# HELP a words\n# TYPE a gauge\na True\n",
    ],
)
def test_exposition_parser_rejects_malformed_text(text: str) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        parse_exposition(text)
