"""The module `wait`, which waits for evidence that the next step is safe.

Invariants:
- A node's agent may stop only while every other voter's agent runs and votes.
- The evidence comes from reports that the previous release also gives, because an upgrade mixes both.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.kagemusha.cluster.plugins.module_utils import kage

DOCUMENTATION = """
module: wait
short_description: Wait until a cluster is complete, or until a node can stop, hand over or take over
description: Polls C(kage status) and C(kage ready), and changes nothing.
author: The Kagemusha authors
options:
  until:
    description:
      - C(members) waits until every node and the arbiter respond.
      - C(votes) also waits until the other nodes vote, so that this node's agent can stop.
      - C(repair) runs on a peer of a node whose agent is down, and waits until that node can be changed.
        This is so if the hierarchies run on other nodes, or if every other voter responds.
      - C(handover) and C(takeover) wait until every hierarchy runs or was stopped on purpose, and every
        replica is in sync.
      - C(handover) then waits until a standby is ready for each hierarchy of this node.
      - C(takeover) then waits until this node is ready to take over from the others.
    type: str
    choices: [members, votes, repair, handover, takeover]
    required: true
  timeout:
    description: The seconds to wait. The time during which a resync makes progress does not count.
    type: int
    default: 600
  allow_degraded:
    description: Whether to ignore the absent voters, and to end with a warning instead of a failure.
    type: bool
    default: false
"""
EXAMPLES = """
- name: Wait until this node can take over
  kagemusha.cluster.wait:
    until: takeover
"""
POLL_INTERVAL_S = 2.0
SETTLED_TONES = {"ok", "warning", "off"}  # The hierarchy is in service, or an operator has stopped it.
OVERRIDE_HINT = "To repair a broken cluster regardless, add `-e kagemusha_allow_degraded=true`."


def find_absent_voters(status: dict[str, Any]) -> Iterator[str]:
    """Yield a sentence for each voter that does not respond."""
    yield from (f"{node} is not reachable" for node in kage.find_absent_nodes(status))
    if (arbiter := status["arbiter"]) and (arbiter["trouble"] or arbiter.get("pending")):
        yield f"the arbiter is unavailable: {arbiter['trouble'] or 'it has not responded yet'}"


def find_missing_votes(status: dict[str, Any]) -> Iterator[str]:
    """Yield a sentence for each vote that the owners cannot rely on, although its voter responds."""
    me = status["node"]
    peers = [node["name"] for node in status["nodes"] if node["name"] != me]
    for view in status["hierarchies"]:
        if view["owner"] and view.get("authority"):
            votes = view["authority"]["votes"]
            for peer in peers:
                if votes.get(peer, {}).get("candidate") != view["owner"]:
                    yield f"{peer} does not vote for the owner of {view['name']}"
    if not status.get("departing"):  # The agent counts its own vote as missing once it has left.
        for condition in status.get("conditions", ()):
            if (condition["kind"], condition["node"]) == ("votes-missing", me):
                yield condition["text"].rstrip(".")


def find_repair_obstacles(status: dict[str, Any]) -> list[str]:
    """Return the reasons against changing one of the absent nodes, which may be an owner."""
    absent = kage.find_absent_nodes(status)
    owners = sorted({view["owner"] for view in status["hierarchies"]}.intersection(absent))
    if (
        absent and not owners and not any(find_outages(status))
    ):  # Otherwise, this node may not know the owner.
        return []
    problems = list(find_absent_voters(status))
    if len(problems) == len(absent) == 1:
        return []
    return [*problems, *(f"{owner} may still run its services" for owner in owners)]


def find_outages(status: dict[str, Any]) -> Iterator[str]:
    """Yield a sentence for each hierarchy that should be in service, but is not."""
    for view in status["hierarchies"]:
        if view["verdict"]["tone"] not in SETTLED_TONES:
            yield f"{view['name']} is not in service"


def find_unready(views: list[dict[str, Any]], me: str, *, as_standby: bool) -> Iterator[str]:
    """Yield the reasons why the node `me` cannot hand over, or with `as_standby` cannot take over."""
    for view in views:
        standbys = view["standbys"]
        if as_standby and view["owner"] is not None:
            standbys = [standby for standby in standbys if standby["node"] == me]
        elif view["owner"] == me:
            yield from (f"{view['hierarchy']} cannot stop: {item['problem']}" for item in view["obstacles"])
        else:
            continue
        if not any(standby["ready"] for standby in standbys):
            yield from (f"{view['hierarchy']}: {kage.describe_standby(standby)}" for standby in standbys)


def find_problems(status: dict[str, Any] | None, until: str, *, allow_degraded: bool) -> list[str]:
    """Return the reasons in the status why the condition `until` does not hold."""
    if status is None:
        return ["the agent does not respond"]
    if until == "repair":
        return find_repair_obstacles(status)
    problems = [] if allow_degraded else list(find_absent_voters(status))
    if not problems and until in {"votes", "handover"}:
        problems += find_missing_votes(status)
    if not problems and until in {"handover", "takeover"}:
        problems += find_outages(status)
    return problems


def give_up(module: AnsibleModule, reason: str) -> None:
    """End the module with a failure, or with a warning if the operator accepts a degraded cluster."""
    if not module.params["allow_degraded"]:
        module.fail_json(msg=f"{reason.rstrip('.')}. {OVERRIDE_HINT}")
    module.warn(reason)
    module.exit_json(changed=False)


def main() -> None:
    """Run the module."""
    conditions = ["members", "votes", "repair", "handover", "takeover"]
    module = AnsibleModule(
        argument_spec={
            "until": {"type": "str", "choices": conditions, "required": True},
            "timeout": {"type": "int", "default": 600},
            "allow_degraded": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    until, timeout_s = module.params["until"], module.params["timeout"]
    check_status = partial(find_problems, until=until, allow_degraded=module.params["allow_degraded"])
    deadline = time.monotonic() + timeout_s
    while True:
        status = kage.read_status(module)
        problems = check_status(status)
        if not problems and until in {"handover", "takeover"}:
            started = time.monotonic()
            result = kage.run(module, "ready", "--wait-in-sync", codes=(kage.OK, kage.REFUSED))
            if result.code != kage.OK:
                give_up(module, f"kage ready: {kage.explain(result)}")
            deadline += time.monotonic() - started
            report = kage.run(module, "ready", codes=(kage.OK, kage.REFUSED))
            problems = (
                list(find_unready(report.documents[-1], status["node"], as_standby=until == "takeover"))
                if report.documents
                else [kage.explain(report)]
            )
            problems = problems or check_status(kage.read_status(module))  # A resync may take hours.
        if not problems:
            module.exit_json(changed=False)
        if time.monotonic() >= deadline:
            give_up(module, f"Timed out after {timeout_s} s, because {'; '.join(problems)}")
        time.sleep(POLL_INTERVAL_S)


if __name__ == "__main__":
    main()
