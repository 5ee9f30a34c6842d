"""Is it up, where, why, and what is left to do: one answer for each hierarchy, from the reports alone.

An answer is an id with its values; agent/i18n has the texts, and the tests a table of cases. `kage` and the
console say the same by it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from agent.api.analysis.lookup import RUNNING, failed, left_running
from agent.api.reports import (
    Advice,
    HierarchyView,
    MaintenanceView,
    ResourceOnNode,
    Saying,
    StatusReport,
    Values,
    Verdict,
    WaitView,
)
from agent.i18n import texts

PHASES = {"probing", "stopped", "starting", "stopping"}  # of an owner: it is on its way
HEARD = {"self", "alive"}
LACKS = {"unreached", "arbiter_bound"}  # why a majority's votes can't be had


def judged(status: StatusReport) -> StatusReport:
    """The same report with a verdict on each hierarchy: this version's, for which it has the words."""
    hierarchies = [replace(each, verdict=judge(status, each)) for each in status.hierarchies]
    return replace(status, hierarchies=hierarchies)


def judge(status: StatusReport, hierarchy: HierarchyView) -> Verdict:
    """The answer for one hierarchy of that report."""
    verdict = _judge(status, hierarchy)
    if hierarchy.maintenance is not None:
        return _in_maintenance(hierarchy, hierarchy.maintenance, verdict)
    node = next((each for each in status.nodes if each.name == hierarchy.owner), None)
    if verdict.id == "in-service" and node is not None and node.maintenance is not None:
        return _on_node_in_maintenance(node.name, node.maintenance, verdict)
    return verdict


def _in_maintenance(hierarchy: HierarchyView, known: MaintenanceView, verdict: Verdict) -> Verdict:
    """The same, but nothing follows from it until that is over."""
    why = [Saying(id="maintenance", values={"until": f"{known.until_time:.0f}"})]
    why += [Saying(id="told", values={"why": known.why})] if known.why else []
    end = _end_maintenance(hierarchy.name)
    if known.stops and hierarchy.owner is None:
        return Verdict(id="not-in-service", tone="off", why=why, advice=[end])
    return replace(
        verdict,
        tone="warning" if verdict.tone in {"ok", "moving"} else verdict.tone,
        why=[*why, *(each for each in verdict.why if each.id != "standby")],
        advice=[*(each for each in verdict.advice if each != WAIT), end],
    )


def _on_node_in_maintenance(node: str, known: MaintenanceView, verdict: Verdict) -> Verdict:
    """The same, with what is known of its node; and that it waits, where it is to go to another one."""
    why = [Saying(id="node-maintenance", values={"node": node, "until": f"{known.until_time:.0f}"})]
    why += [Saying(id="told", values={"why": known.why})] if known.why else []
    why += [Saying(id="to-move", values={"node": node})] if known.moves else []
    advice = [*verdict.advice, _end_maintenance(node)]
    return replace(verdict, tone="warning", why=[*verdict.why, *why], advice=advice)


def _judge(status: StatusReport, hierarchy: HierarchyView) -> Verdict:
    owner = hierarchy.nodes.get(hierarchy.owner or "")
    for node, on in hierarchy.nodes.items():
        if on.waits is not None:
            return _waiting(hierarchy, node, on.waits)
    if hierarchy.owner is None:
        return _without_owner(status, hierarchy)
    if owner is not None and owner.phase == "stuck":
        return _stuck(hierarchy, hierarchy.owner)
    if tags := failed(hierarchy):
        return _failed(status, hierarchy, hierarchy.owner, tags)
    if owner is not None and owner.phase in PHASES:
        return Verdict(id=owner.phase, tone="moving", values={"node": hierarchy.owner}, advice=[WAIT])
    if owner is not None and owner.phase == "running":
        return _running(status, hierarchy, hierarchy.owner)
    return _silent(status, hierarchy, hierarchy.owner)


def whereabouts(hierarchy: HierarchyView, language: str = "en") -> str:
    """Of a judged one, after "it is": "in service on db-01"."""
    assert hierarchy.verdict is not None
    words = texts(language)
    return words.fill(words.headline[hierarchy.verdict.id], hierarchy.verdict.values)


def sentence(hierarchy: HierarchyView, language: str = "en") -> str:
    """Of a judged one: where it is, and why."""
    assert hierarchy.verdict is not None
    words = texts(language)
    where = words.fill(words.page["is"], {"name": hierarchy.name, "what": whereabouts(hierarchy, language)})
    whys = (words.fill(words.why[each.id], each.values) for each in hierarchy.verdict.why)
    return words.page["semicolon"].join([where, *whys])


def reason(id_: str, **values: str | Sequence[str]) -> str:
    """One of the texts that say why."""
    return texts().fill(texts().why[id_], values)


def steps(hierarchy: HierarchyView, seen_from: str, language: str = "en") -> Iterator[str]:
    """Of a judged one: what is left to do, with its command; after the node where it isn't the one asked."""
    assert hierarchy.verdict is not None
    words = texts(language)
    for each in hierarchy.verdict.advice:
        if each != WAIT:
            there = f" {each.node}$" if each.node not in {"", seen_from} else ""
            command = f"{there} {each.command}" if each.command else ""
            yield words.fill(words.advice[each.id], each.values) + command


WAIT = Advice(id="wait")
LOOK = Advice(id="look")
FIRST_COPY = Advice(id="first-copy", command="kage mirror status")


class _Obstacle(NamedTuple):
    """Why a node can't take over, and what removes that."""

    why: Saying
    remedy: Advice


def _obstacles(status: StatusReport, hierarchy: HierarchyView) -> list[_Obstacle]:
    """Of every node but the owner that can't run it."""
    return [
        _obstacle(status, hierarchy, node)
        for node, on in hierarchy.nodes.items()
        if node != hierarchy.owner and not on.eligible
    ]


def _obstacle(status: StatusReport, hierarchy: HierarchyView, node: str) -> _Obstacle:
    values: Values = {"node": node}
    seen = next((each for each in status.nodes if each.name == node), None)
    standing = seen.standing if seen is not None else "never-heard"
    if standing == "left":
        return _Obstacle(Saying(id="left", values=values), _start_agent(node))
    if standing in {"lost", "never-heard"}:
        return _Obstacle(Saying(id=standing, values=values), _start_node(node))
    if seen is not None and seen.maintenance is not None:
        values["until"] = f"{seen.maintenance.until_time:.0f}"
        return _Obstacle(Saying(id="node-maintenance", values=values), _end_maintenance(node))
    if tags := _failed_on(hierarchy, node):
        return _Obstacle(Saying(id="failed-there", values={**values, "tags": tags}), _recover(node, tags))
    if hierarchy.in_sync and node not in hierarchy.in_sync:
        values["in_sync"] = hierarchy.in_sync
        there = any(each.name in hierarchy.in_sync and each.standing in HEARD for each in status.nodes)
        what = "keep-running" if there else "copy-lost"
        remedy = Advice(id=what, values=values, command="kage mirror status")
        return _Obstacle(Saying(id="lacks-writes", values=values), remedy)
    on = hierarchy.nodes.get(node)
    values["why"] = on.why_not if on is not None else "it isn't one of its nodes"
    remedy = Advice(id="unfit", values=values, command="kage events --limit 100", node=node)
    if _is_unmade(status, hierarchy):
        remedy = FIRST_COPY
    return _Obstacle(Saying(id="unfit", values=values), remedy)


def _is_unmade(status: StatusReport, hierarchy: HierarchyView) -> bool:
    """Has it a mirror of which no copy is in sync? A node that isn't heard may know better."""
    heard = {each.name for each in status.nodes if each.standing in HEARD}
    mirrored = any(each.replicated for each in hierarchy.resources)
    return mirrored and not hierarchy.in_sync and heard.issuperset(hierarchy.nodes)


def _failed_on(hierarchy: HierarchyView, node: str) -> list[str]:
    """What failed on a node, what others depend on first."""
    states = ((each.tag, each.nodes.get(node)) for each in reversed(hierarchy.resources))
    return [tag for tag, on in states if on is not None and on.state == "OSF"]


def _running(status: StatusReport, hierarchy: HierarchyView, owner: str) -> Verdict:
    """In service; a warning where nothing could take over, or nobody knows whether all of it works."""
    there = {each.tag: each.nodes.get(owner) for each in hierarchy.resources}
    if _is_growing([on for on in there.values() if on is not None]):
        return Verdict(id="starting", tone="moving", values={"node": owner}, advice=[WAIT])
    stopped = [tag for tag, on in there.items() if on is not None and on.state == "OSU" and on.why]
    states = {
        tag: on.state if on is not None else "unknown" for tag, on in there.items() if tag not in stopped
    }
    repairing = [tag for tag, state in states.items() if state == "OSF"]
    fine = {*RUNNING, "OSF", "OSU"} if repairing else RUNNING  # what depends on it is stopped meanwhile
    doubts = {
        "stopped": stopped,
        "repairing": repairing,
        "unwatched": [tag for tag, state in states.items() if state == "ISU"],
        "unsure": [tag for tag, state in states.items() if state not in fine],
    }
    why = [Saying(id=id_, values={"tags": tags}) for id_, tags in doubts.items() if tags]
    start = Advice(id="start-alone", values={"tags": stopped}, command=f"kage start {' '.join(stopped[:1])}")
    looks = [
        {"stopped": start, "unwatched": Advice(id="unwatched", values=each.values)}.get(each.id, LOOK)
        for each in why
    ]
    if hierarchy.name in status.pools:  # a worker's instance: whoever plans knows what could replace it
        tone = "warning" if why else "ok"
        return Verdict(id="in-service", tone=tone, values={"node": owner}, why=why, advice=looks)
    obstacles, cut_off = _obstacles(status, hierarchy), list(_cut_off(hierarchy))
    fit = [name for name, on in hierarchy.nodes.items() if name != owner and on.eligible]
    if status.arbiter is not None and status.arbiter.needed:
        lacking = {each.name for each in status.nodes if each.lacks_arbiter}
        lacking |= {status.node} if status.arbiter.trouble else set()  # all that an older agent tells
        obstacles += [_no_arbiter(name) for name in fit if name in lacking]
        fit = [name for name in fit if name not in lacking]
    succession = (
        Saying(id="standby", values={"nodes": fit}) if fit else _last_resort(status, owner, obstacles)
    )
    return Verdict(
        id="in-service",
        tone="warning" if why or cut_off or not fit else "ok",
        values={"node": owner},
        why=[*why, succession, *(each.why for each in (*obstacles, *cut_off))],
        advice=[*looks, *(each.remedy for each in (*obstacles, *cut_off))],
    )


def _no_arbiter(node: str) -> _Obstacle:
    values: Values = {"node": node}
    remedy = Advice(id="reach-arbiter", values=values, command="kage check", node=node)
    return _Obstacle(Saying(id="no-arbiter", values=values), remedy)


def _is_growing(resources: Sequence[ResourceOnNode]) -> bool:
    """Is one being restored beside those that run, as after a new configuration, and none in doubt?"""
    lacking = [each for each in resources if each.state not in RUNNING]
    in_doubt = any(each.state == "unknown" and each.why for each in lacking)
    return not in_doubt and any(each.action == "restore" for each in lacking)


def _cut_off(hierarchy: HierarchyView) -> Iterator[_Obstacle]:
    """Of nodes that reach less of what it needs than another one does."""
    known = {node: on.reach for node, on in hierarchy.nodes.items() if on.reach is not None}
    most = max((each.reached for each in known.values()), default=0)
    for node, reach in known.items():
        if reach.reached < most:
            values: Values = {"node": node, "reached": str(reach.reached), "asked": str(reach.asked)}
            mend = Advice(id="let-through", values=values, command=f"kage explain {hierarchy.name}")
            yield _Obstacle(Saying(id="reaches-less", values=values), mend)


def _last_resort(status: StatusReport, owner: str, obstacles: Sequence[_Obstacle]) -> Saying:
    """Where only one other node is there, it tries again once the owner is lost, whatever failed there."""
    heard = {each.name for each in status.nodes if each.standing in HEARD}
    there = [each.why for each in obstacles if each.why.values.get("node") in heard]
    if [each.id for each in there] != ["failed-there"]:
        return Saying(id="no-standby")
    return Saying(id="last-resort", values={"node": there[0].values["node"], "owner": owner})


def _failed(status: StatusReport, hierarchy: HierarchyView, owner: str, tags: list[str]) -> Verdict:
    """Down; or damaged, where all the rest is in service and rests on none of what failed."""
    states = {each.tag: each.nodes[owner].state for each in hierarchy.resources if owner in each.nodes}
    needed = {child for each in hierarchy.resources for child in each.depends_on}
    alone = needed.isdisjoint(tags) and all(state in {"OSF", *RUNNING} for state in states.values())
    damaged = alone and len(tags) < len(states)
    obstacles = _obstacles(status, hierarchy)
    return Verdict(
        id="damaged" if damaged else "failed",
        tone="warning" if damaged else "down",
        values={"node": owner, "tags": tags},
        why=[each.why for each in obstacles],
        advice=[_recover(owner, tags), *(each.remedy for each in obstacles)],
    )


def _stuck(hierarchy: HierarchyView, owner: str) -> Verdict:
    tags = _failed_on(hierarchy, owner) or [each.tag for each in hierarchy.resources[:1]]
    values: Values = {"node": owner, "tags": tags}
    stop = Advice(id="stop-it", values=values, command=f"kage recover {tags[0]}")
    return Verdict(id="stuck", tone="down", values=values, advice=[stop])


def _without_owner(status: StatusReport, hierarchy: HierarchyView) -> Verdict:
    if hierarchy.held and hierarchy.name in status.pools:
        return Verdict(id="no-instance", tone="off", advice=[Advice(id="see-pools", command="kage pools")])
    if hierarchy.held:
        start = Advice(id="start", command=f"kage in-service {hierarchy.name}")
        return Verdict(id="held", tone="off", advice=[start])
    if any(on.eligible for on in hierarchy.nodes.values()):
        return Verdict(id="not-in-service", tone="moving", advice=[WAIT])
    return _nowhere("not-in-service", "down", {}, _obstacles(status, hierarchy))


def _silent(status: StatusReport, hierarchy: HierarchyView, owner: str) -> Verdict:
    """Its owner doesn't answer. Whether it still serves can't be seen from here."""
    values: Values = {"node": owner}
    off = _owner_off(hierarchy, owner, status.node)
    if all(each.name != owner for each in status.nodes):
        return Verdict(id="owner-removed", tone="down", values=values, advice=[off])
    if left_running(hierarchy):
        return Verdict(id="left-running", tone="warning", values=values, advice=[_start_agent(owner), off])
    lost = any(each.name == owner and each.standing == "lost" for each in status.nodes)
    if lost and any(on.eligible for on in hierarchy.nodes.values()):
        return Verdict(id="owner-lost", tone="moving", values=values, advice=[WAIT])
    obstacles = [_obstacle(status, hierarchy, owner), *_obstacles(status, hierarchy)]
    return _nowhere("silent", "down" if lost else "unknown", values, obstacles)


def _nowhere(headline: str, tone: str, values: Values, obstacles: list[_Obstacle]) -> Verdict:
    """It runs nowhere, as far as is known, and nobody can take it."""
    remedies = [each.remedy for each in obstacles if each.remedy != FIRST_COPY]
    first = FIRST_COPY if len(remedies) < len(obstacles) else LOOK  # without data no client is served
    return Verdict(
        id=headline,
        tone=tone,
        values=values,
        why=[each.why for each in obstacles],
        advice=[first, *remedies],
    )


def _waiting(hierarchy: HierarchyView, node: str, waits: WaitView) -> Verdict:
    """A node's turn has come, and something must happen before it takes over."""
    owner, lost = hierarchy.owner, waits.lost or [hierarchy.owner or hierarchy.name]
    values: Values = {"node": node, "lost": lost}
    confirm = f"kage confirm {hierarchy.name} yes"
    match waits.reason:
        case "confirming" if waits.answered is None:
            answer = Advice(id="answer", values=values, command=confirm)
            return Verdict(
                id="confirming", tone="asks", values=values, why=_unanswered(waits, values), advice=[answer]
            )
        case "fencing":
            failing = [Saying(id="told", values={"why": waits.why})] if waits.why else []
            off = [_owner_off(hierarchy, each, node) for each in lost]
            tone = "down" if failing else "moving"
            return Verdict(id="fencing", tone=tone, values=values, why=failing, advice=off)
        case "confirming" if waits.answered is False:
            why, advice = "declined", Advice(id="take", values=values, command=confirm)
        case "maintenance":
            start = Advice(id="start", command=f"kage in-service {hierarchy.name}")
            return Verdict(id="not-in-service", tone="down", values={}, advice=[start])
        case "isolated":
            why, advice = "isolated", Advice(id="network", values=values, command="kage check", node=node)
        case "votes":
            why = waits.lack if waits.lack in LACKS else "votes"
            advice = Advice(id="voters", command=f"kage explain {hierarchy.name}")
        case _:  # it goes on by itself, or is a newer agent's reason
            return Verdict(id="waiting", tone="moving", values=values, advice=[WAIT])
    said = [Saying(id=why, values=values)]
    if owner is None:
        return Verdict(id="not-in-service", tone="down", why=said, advice=[advice])
    todo = [LOOK, *([_start_node(owner)] if waits.reason == "votes" else []), advice]
    return Verdict(id="silent", tone="unknown", values={"node": owner}, why=said, advice=todo)


def _unanswered(waits: WaitView, values: Values) -> list[Saying]:
    """What becomes of a question that nobody answers, where that is known."""
    if waits.default_time is None:
        return []
    at = {**values, "at": f"{waits.default_time:.0f}"}
    return [Saying(id="answer-yes" if waits.default else "answer-no", values=at)]


def _recover(node: str, tags: list[str]) -> Advice:
    values: Values = {"node": node, "tags": tags}
    return Advice(id="recover", values=values, command=f"kage recover {tags[0]}")


def _end_maintenance(name: str) -> Advice:
    return Advice(id="end-maintenance", values={"name": name}, command=f"kage maintenance off {name}")


def _start_node(node: str) -> Advice:
    return Advice(id="start-node", values={"node": node})


def _start_agent(node: str) -> Advice:
    return Advice(id="start-agent", values={"node": node}, command="systemctl start kagemusha", node=node)


def _owner_off(hierarchy: HierarchyView, lost: str, node: str) -> Advice:
    """An operator's word for one machine."""
    return Advice(
        id="owner-off",
        values={"lost": lost},
        command=f"kage in-service {hierarchy.name} --owner-is-off {lost}",
        node=node,
    )
