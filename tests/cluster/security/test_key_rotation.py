"""Tests rotation of the cluster key in a running cluster."""

import sys
from pathlib import Path

import pytest

from agent.comm.codec import HeartbeatFrame, encode_heartbeat
from agent.comm.keys import Keyring
from agent.comm.wire import FrameEncryptor, node_hash, path_hash
from agent.core.ids import NodeId, PathId
from tests.cluster.cluster import LONG_DEAD_AFTER, MAX_OUTAGE_S, TIMEOUT_S, Cluster, now_ms
from tests.machines.client import now_s
from tests.machines.lab import NODES
from tests.machines.machine import CommandFailedError

pytestmark = pytest.mark.cluster

KEY_FILE = "/mnt/disk/etc/cluster.key"
DISRUPTION_EVENTS = (
    *("path-down", "peer-lost", "peer-left", "ownership-sought", "ownership-lost", "move-begun"),
    *("failover-begun", "resource-failed", "out-of-service", "config-refused"),
)
_SEND = (
    "import socket, sys\n"
    "socket.socket(type=socket.SOCK_DGRAM).sendto(bytes.fromhex(sys.argv[1]), (sys.argv[2], 7400))"
)


@pytest.mark.parametrize("cluster", [LONG_DEAD_AFTER], indirect=True)
def test_key_rotation_causes_no_outage_and_revokes_old_key(cluster: Cluster) -> None:
    key_a = bytes.fromhex(key_file(cluster, "db-01").read_text())
    (old,) = (key_id.hex() for key_id in Keyring([key_a]).ids)
    client = cluster.start_client()
    cluster.wait_served(client)
    pids = {node: cluster.agents[node].pid() for node in NODES}
    moved = {node: cluster.calls(node, "restore", "remove", "recover") for node in NODES}
    forge(cluster, key_a, "unanswered")  # The datagram authenticates, but echoes no challenge.
    mark, begun = now_ms(), now_s()

    _, new = cluster.kage("db-01", "keygen", KEY_FILE, "--add")["keys"]
    copy(cluster, "db-01", "db-02")
    for step, keys in ((None, [old, new]), ("--promote", [new, old]), ("--drop-old", [new])):
        for node in NODES:
            if step is not None:
                cluster.kage(node, "keygen", KEY_FILE, step)
            wait_held(cluster, node, keys)

    cluster.wait_heartbeats("db-01", 50)
    ended = now_s()
    cluster.wait_served(client)
    forge(cluster, key_a, "key")
    assert not [event for node in NODES for event in cluster.events_since(mark, node, *DISRUPTION_EVENTS)]
    assert {node: cluster.agents[node].pid() for node in NODES} == pids
    assert {node: cluster.calls(node, "restore", "remove", "recover") for node in NODES} == moved
    outage_s = client.outage_s(begun, ended)
    client.stop()
    print(f"rotated in {ended - begun:.1f} s; longest gap in writes {outage_s * 1_000:.0f} ms")
    assert outage_s < MAX_OUTAGE_S
    assert cluster.actions(mark) == []


def test_premature_key_promotion_and_invalid_key_file_are_rejected(cluster: Cluster) -> None:
    before, mark = key_file(cluster, "db-01").read_bytes(), now_ms()
    held = cluster.peer("db-02").keys
    cluster.kage("db-01", "keygen", KEY_FILE, "--add")  # The new key is not copied to db-02.
    cluster.kage("db-01", "keygen", KEY_FILE, "--promote")
    refused = cluster.wait_for_event(mark, "db-01", "config-refused")
    assert "db-02 does not have key" in refused.text

    write(cluster, "db-01", b"broken\n")
    with pytest.raises(CommandFailedError, match="key 1 is not 64 hex digits") as caught:
        cluster.kage_text("db-01", "config", "reload")
    assert "broken" not in str(caught.value)

    cluster.wait_heartbeats("db-02", 20)
    assert held[0] in cluster.peer("db-02").keys
    assert not cluster.events_since(mark, "db-02", "path-down", "peer-lost")
    write(cluster, "db-01", before)
    wait_held(cluster, "db-01", held)


def test_agent_restarted_with_invalid_key_file_keeps_managing_service(
    cluster: Cluster,
) -> None:
    before, touched = key_file(cluster, "db-01").read_bytes(), cluster.mutations()
    write(cluster, "db-01", b"broken\n")
    cluster.agents["db-01"].stop()
    cluster.agents["db-01"].start()
    cluster.wait_until(lambda: cluster.in_service("db-01"), TIMEOUT_S, "the service is looked after")
    cluster.wait_connected()
    cluster.wait_until(lambda: cluster.status("db-01").keys_refused, TIMEOUT_S, "what is wrong is told")
    assert f"{KEY_FILE} was rejected at" in cluster.kage_text("db-01", "status").splitlines()[0]
    write(cluster, "db-01", before)
    cluster.wait_until(lambda: not cluster.status("db-01").keys_refused, TIMEOUT_S, "it is over")
    assert cluster.mutations() == touched


def key_file(cluster: Cluster, node: str) -> Path:
    """Return the host path of the node's key file."""
    return cluster.disk(node) / "etc/cluster.key"


def write(cluster: Cluster, node: str, content: bytes) -> None:
    """Replace the node's key file atomically."""
    new = key_file(cluster, node).with_suffix(".new")
    new.write_bytes(content)
    new.chmod(0o400)
    new.replace(key_file(cluster, node))


def copy(cluster: Cluster, source: str, to: str) -> None:
    """Copy the key file from one node to another, as an operator would with scp."""
    write(cluster, to, key_file(cluster, source).read_bytes())


def wait_held(cluster: Cluster, node: str, keys: list[str]) -> None:
    """Wait until both nodes report that `node` holds these keys in this order."""
    cluster.wait_until(
        lambda: all(
            view.keys == keys
            for seen_by in NODES
            for view in cluster.status(seen_by).nodes
            if view.name == node
        ),
        TIMEOUT_S,
        f"{node} holds {keys}",
    )


def forge(cluster: Cluster, key: bytes, dropped_as: str) -> None:
    """Send db-01 a forged heartbeat from db-02, encrypted with `key`, and wait until db-01 drops it.

    `dropped_as` names the drop counter that must increase.
    """
    frame = HeartbeatFrame(
        sequence=1,
        challenge=bytes(8),
        echoes=(),
        leaving=True,
        version="",
        config_digest="",
        known=None,
        revision=None,
    )
    before = cluster.status("db-01").counters.dropped.get(dropped_as, 0)
    sealer = FrameEncryptor(Keyring([key]), NodeId("db-02"), incarnation=now_ms())
    datagram = sealer.encrypt(node_hash(NodeId("db-01")), path_hash(PathId("eni-0")), encode_heartbeat(frame))
    cluster.vpc.run(sys.executable, "-c", _SEND, datagram.hex(), "10.0.3.4")
    cluster.wait_until(
        lambda: cluster.status("db-01").counters.dropped.get(dropped_as, 0) > before,
        TIMEOUT_S,
        f"dropped as {dropped_as}",
    )
