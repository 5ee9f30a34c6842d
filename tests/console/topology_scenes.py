"""Example reports of clusters with any number of nodes, healthy or with one fault, for the topology view."""

from collections.abc import Callable
from typing import Any

import msgspec

from agent.api.reports import StatusReport
from agent.api.reports.balancers import PoolReport
from agent.api.reports.evidence import Evidence
from agent.api.reports.mirrors import MirrorReport
from agent.api.reports.topology import TopologyReport
from agent.decoding import convert
from agent.health.health import with_health
from agent.health.replicas import with_replication

Scene = dict[str, Any]  # The JSON of the reports "status", "topology", "mirrors" and "pools".
PATHS = ("eni-0", "eni-1")
TABLES = ("rtb-0123456789abcdef0", "rtb-0fedcba9876543210")
KITS = {"ip-vip": "ip", "route-vip": "route", "lb": "haproxy", "data": "mirror"}


def _status(names: list[str]) -> dict[str, Any]:
    hosts = names[:3]
    path = {"priority": 1, "state": "up", "local": "10.0.1.1", "remote": "10.0.2.1", "loss_percent": 0.0}
    peer = {"standing": "alive", "comm": "up", "version": "0.3.0"}
    nodes = [
        {"name": name, **peer, "paths": [{"name": own, "rtt_ms": 0.82, **path} for own in PATHS]}
        for name in names
    ]
    nodes[0] |= {"standing": "self", "paths": []}
    votes = {voter: {"candidate": "db-01", "term": 3} for voter in [*names, "(arbiter)"]}
    hierarchy = {"name": "shop", "owner": "db-01", "term": 3, "held": False, "switchback": "intelligent"}
    hierarchy |= {"in_sync": list(hosts), "authority": {"standing": "held", "left_ms": 900, "votes": votes}}
    hierarchy["nodes"] = {
        name: {"priority": rank, "phase": "running" if rank == 1 else "stopped", "eligible": True}
        for rank, name in enumerate(hosts, 1)
    }
    hierarchy["resources"] = [
        {"tag": tag, "kit": kit, "depends_on": [], "replicated": kit == "mirror"}
        | {"nodes": {name: {"state": "ISP" if name == "db-01" else "OSU"} for name in hosts}}
        for tag, kit in KITS.items()
    ]
    cluster = {"cluster": "shop", "node": "db-01", "version": "0.3.0", "config_digest": "", "warnings": []}
    arbiter = {"kind": "dynamodb"} if len(names) % 2 == 0 else None
    voting = {"quorum": "majority", "arbiter": arbiter}
    return {**cluster, **voting, "time": 1_795_000_000.0, "nodes": nodes, "hierarchies": [hierarchy]}


def _healthy(count: int) -> Scene:
    names = [f"db-{number:02}" for number in range(1, count + 1)]
    nodes = [
        {"name": name, "zone": f"ap-northeast-1{'acd'[index % 3]}", "instance": f"i-0{index:016}"}
        | {"paths": {peer: dict.fromkeys(PATHS, True) for peer in names if peer != name}}
        for index, name in enumerate(names)
    ]
    address = {"hierarchy": "shop", "address": "10.1.0.10"}
    routes = [{"table": table, "state": "active", "target": "eni-1", "node": "db-01"} for table in TABLES]
    addresses = [
        {"tag": "ip-vip", "kit": "ip", **address},
        {"tag": "route-vip", "kit": "route", **address, "routes": routes, "read_by": "db-01", "age_s": 12.0},
    ]
    legs = [{"node": name, "state": "in-sync", "lag_s": 0.0} for name in names[1:3]]
    source = {
        "standing": "self",
        "in_sync": True,
        "details": {"role": "source", "mode": "sync", "legs": legs},
    }
    owned = {"hierarchy": "shop", "owner": "db-01"}
    mirror = {"tag": "data", "kit": "mirror", **owned, "in_service": True, "in_sync": names[:3]}
    members = [
        {"name": f"10.0.3.{21 + index}:8080", "state": "up", "under_way": 7 + index * 13 % 40, "at_once": 50}
        for index in range(count + 1)
    ]
    return {
        "status": _status(names),
        "topology": {"nodes": nodes, "addresses": addresses, "arbiter_responded": True},
        "mirrors": [{**mirror, "nodes": {"db-01": source}}],
        "pools": [{"tag": "lb", **owned, "nodes": {"db-01": {"pool": "web", "members": members}}}],
    }


def _leg(scene: Scene) -> dict[str, Any]:
    return scene["mirrors"][0]["nodes"]["db-01"]["details"]["legs"][0]  # type: ignore[no-any-return]


def _cut(scene: Scene, path: str, first: str, second: str = "") -> None:
    """Take `path` down between the node `first` and the node `second` or, without one, all other nodes."""
    for node in scene["topology"]["nodes"]:
        for peer, paths in node["paths"].items():
            if {first, second or first} <= {node["name"], peer}:
                paths[path] = False
    for node in scene["status"]["nodes"][1:]:
        if not scene["topology"]["nodes"][0]["paths"][node["name"]][path]:
            node["paths"][PATHS.index(path)]["state"] = "down"


def node_lost(scene: Scene) -> None:
    for path in PATHS:
        _cut(scene, path, "db-02")
    scene["status"]["nodes"][1] |= {"standing": "lost", "comm": "dead", "heard_time": 1_794_999_990.0}
    scene["topology"]["nodes"][1]["paths"] = {}
    hierarchy = scene["status"]["hierarchies"][0]
    hierarchy["in_sync"].remove("db-02")
    hierarchy["nodes"]["db-02"] |= {"phase": "unknown", "eligible": False, "why_not": "the node is lost"}
    for resource in hierarchy["resources"]:
        resource["nodes"]["db-02"]["state"] = "unknown"
    _leg(scene).update(state="unreachable", stalled_ms=50_000)


def path_down(scene: Scene) -> None:
    _cut(scene, "eni-1", "db-02")


def path_down_between_peers(scene: Scene) -> None:
    _cut(scene, "eni-1", "db-02", "db-03")


def arbiter_unreachable(scene: Scene) -> None:
    scene["status"]["arbiter"] = {"kind": "dynamodb", "trouble": "no response within 1 s", "needed": True}


def backends_down(scene: Scene) -> None:
    for member in scene["pools"][0]["nodes"]["db-01"]["members"]:
        member |= {"state": "down", "why": "Connection refused", "under_way": 0}


def last_backend_down(scene: Scene) -> None:
    scene["pools"][0]["nodes"]["db-01"]["members"][-1] |= {"state": "down", "why": "Connection refused"}


def resyncing(scene: Scene) -> None:
    scene["status"]["hierarchies"][0]["in_sync"].remove("db-02")
    _leg(scene).update(state="copying", percent=43.2, seconds_left=518.0, bytes_left=57 << 30)


def writes_stalled(scene: Scene) -> None:
    _leg(scene).update(state="waiting", stalled_ms=4_200)


def route_read_before_update(scene: Scene) -> None:
    scene["topology"]["addresses"][1]["routes"][1] |= {"target": "eni-2", "node": "db-02"}


def route_astray(scene: Scene) -> None:
    route_read_before_update(scene)
    scene["status"]["hierarchies"][0]["resources"][1]["nodes"]["db-01"]["state"] = "OSF"


def build_scene(count: int, *faults: Callable[[Scene], None]) -> Scene:
    """Return the reports of a cluster of `count` nodes with `faults`, in the form that the API sends."""
    scene = _healthy(count)
    for fault in faults:
        fault(scene)
    pools = convert(scene["pools"], list[PoolReport])
    status, mirror = convert(scene["status"], StatusReport), scene["mirrors"][0]
    for peer in status.nodes[1:3]:
        known = {"standing": peer.standing, "in_sync": peer.name in status.hierarchies[0].in_sync}
        mirror["nodes"][peer.name] = known | mirror["nodes"].get(peer.name, {})
    mirrors = [with_replication(status, convert(mirror, MirrorReport))]
    reports = {
        "status": with_health(status, Evidence(pools, mirrors=mirrors)),
        "topology": convert(scene["topology"], TopologyReport),
        "mirrors": mirrors,
        "pools": pools,
    }
    return {name: msgspec.to_builtins(report) for name, report in reports.items()}
