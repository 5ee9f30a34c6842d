"""Exhaustive tests of the rules for replica commands, over every state that a mirror's replicas can be in.

They check which commands each state allows, and that its recovery plan restores service. The plan's commands
are executed one by one on a model of the disks and the register.
"""

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product

import pytest

from agent.core.enums import Holds
from agent.core.policy.replicas.replica_rules import Replica, ReplicaSet

TAG, NAME = "mirror-dir1", "groupware"
NODES = ("db-01", "db-02", "db-03")
UNREACHABLE = None  # The node's agent is unreachable, so the content of its disk is unknown.
OBSERVABLE = (UNREACHABLE, *Holds)
USABLE = {Holds.WHOLE, Holds.UNKNOWN}


@dataclass(frozen=True)
class Disk:
    """The actual state of one node: its disk content, membership in the in-sync set, and whether it is on."""

    holds: Holds
    counts: bool
    on: bool


State = tuple[Disk, ...]


def observed(state: State, owner: str | None = None) -> ReplicaSet:
    """Return the `ReplicaSet` that the running agents can observe in this state."""
    return ReplicaSet(
        hierarchy=NAME,
        tag=TAG,
        owner=owner,
        replicas=tuple(
            Replica(
                node=node,
                in_sync=disk.counts,
                holds=disk.holds if disk.on else Holds.UNKNOWN,
                reachable=disk.on,
                as_of_s=1_800_000_000 - number if disk.holds is Holds.WHOLE else 0,
            )
            for number, (node, disk) in enumerate(zip(NODES, state, strict=False))
        ),
    )


def states(nodes: int) -> Iterator[State]:
    """Yield every state. With three nodes, blank and foreign disks are left out, as other invalid disks cover
    them.
    """
    holds = (
        OBSERVABLE
        if nodes == 2
        else [each for each in OBSERVABLE if each not in {Holds.BLANK, Holds.FOREIGN}]
    )
    for seen in product(holds, (True, False), repeat=nodes):
        yield tuple(
            Disk(Holds.UNKNOWN if holds is None else holds, counts, on=holds is not None)
            for holds, counts in zip(seen[::2], seen[1::2], strict=True)
        )


def can_serve(state: State) -> bool:
    """Return whether a running node has a usable in-sync replica, and can therefore bring the data in
    service.
    """
    return any(disk.on and disk.counts and disk.holds in USABLE for disk in state)


def apply_command(state: State, owner: str | None, command: str) -> tuple[State, str | None]:
    """Apply one `kage` command to the model, and return the new state and owner. Assert that it is
    accepted.
    """
    match shlex.split(command):
        case ["kage", "stop", name, "--hierarchy"]:
            assert name == NAME
            return state, None
        case ["kage", "mirror", "force", tag, node]:
            named = observed(state, owner).nodes_at_risk(
                node
            )  # `kage` asks the operator to confirm these nodes.
            assert (tag, observed(state, owner).rejection("force", node, lose=named)) == (TAG, "")
            assert owner is None
            return _with_only_in_sync(state, node), owner
        case ["kage", "mirror", "create", tag, node, *options]:
            lose = (
                options[options.index("--lose-writes-of") + 1].split(",")
                if "--lose-writes-of" in options
                else []
            )
            assert (tag, observed(state, owner).rejection("create", node, lose=lose)) == (TAG, "")
            holds = state[NODES.index(node)].holds
            assert holds in {Holds.BLANK, Holds.UNKNOWN} or "--overwrite" in options
            made = tuple(
                replace(disk, holds=Holds.WHOLE) if node == name else disk
                for name, disk in zip(NODES, state, strict=False)
            )
            return _with_only_in_sync(made, node), owner
        case words:
            raise AssertionError(words)


def _with_only_in_sync(state: State, node: str) -> State:
    """Return the state in which only this node's replica is in sync."""
    return tuple(replace(disk, counts=name == node) for name, disk in zip(NODES, state, strict=False))


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("owned", [False, True])
def test_recovery_plan_restores_service_from_every_state(nodes: int, owned: bool) -> None:
    for state in states(nodes):
        present = [name for name, disk in zip(NODES, state, strict=False) if disk.on]
        owner = present[-1] if owned and present else None
        way = observed(state, owner).recovery_plan()
        if can_serve(state):
            assert way is None, state
            continue
        assert way is not None, state
        if not way.command:
            assert way.repair_first, state
            assert all(not disk.on or disk.holds is Holds.UNREADABLE for disk in state), state
            continue
        for command in way.command.split(" && "):
            state, owner = apply_command(state, owner, command)  # noqa: PLW2901 (each command builds on the last)
        assert can_serve(state)


@pytest.mark.parametrize("nodes", [2, 3])
def test_no_subcommand_destroys_last_complete_replica(nodes: int) -> None:
    for state in states(nodes):
        copies = observed(state)
        whole = [each.node for each in copies.replicas if each.reachable and each.holds is Holds.WHOLE]
        if len(whole) != 1:
            continue
        others = [each for each in copies.replicas if each.node != whole[0]]
        if any(each.is_current for each in others):
            continue
        assert copies.rejection("wipe", whole[0]), state
        if any(each.in_sync for each in copies.replicas):
            assert all(copies.rejection("create", node, lose=NODES) for node in NODES[:nodes]), state
        else:  # No replica is in sync, so `--lose-writes-of` is enough to overwrite the data.
            assert all(copies.rejection("create", each.node) for each in others), state


@pytest.mark.parametrize("nodes", [2, 3])
def test_usable_replica_is_superseded_only_with_lose_writes_of(nodes: int) -> None:
    for state in states(nodes):
        copies, born = observed(state), any(disk.counts for disk in state)
        for node, other in product(NODES[:nodes], repeat=2):
            there = copies.replica_on(other)
            if node == other or not (
                there.is_current if born else there.reachable and there.holds is Holds.WHOLE
            ):
                continue
            for verb, lose in product(("force", "begin", "create"), ((), {*NODES} - {other})):
                assert copies.rejection(verb, node, lose=lose), (state, verb, node, lose)


@pytest.mark.parametrize("elsewhere", [Holds.WHOLE, Holds.BLANK])
def test_unreadable_replica_is_wiped_only_if_another_is_complete(elsewhere: Holds) -> None:
    state = (Disk(Holds.UNREADABLE, counts=False, on=True), Disk(elsewhere, counts=False, on=True))
    why = (
        ""
        if elsewhere is Holds.WHOLE
        else "the replica on db-01 cannot be read, and may be the last complete one"
    )
    assert observed(state).rejection("wipe", "db-01") == why


@pytest.mark.parametrize("nodes", [2, 3])
def test_incomplete_replica_cannot_become_authoritative(nodes: int) -> None:
    for state in states(nodes):
        for each in observed(state).replicas:
            if each.reachable and each.holds not in USABLE:
                assert observed(state).rejection("force", each.node), state
                assert observed(state).rejection("begin", each.node), state


@pytest.mark.parametrize("counts", [True, False])
def test_recovery_plan_suggests_newest_complete_replica(counts: bool) -> None:
    older, newer = (
        Replica(node=node, in_sync=False, holds=Holds.WHOLE, as_of_s=at)
        for node, at in (("db-01", 1), ("db-02", 2))
    )
    blank = Replica(node="db-03", in_sync=counts, holds=Holds.BLANK)
    copies = ReplicaSet(hierarchy=NAME, tag=TAG, owner=None, replicas=(older, newer, blank))
    assert f"kage mirror force {TAG} db-02" in copies.rejection("create", "db-03")
    assert (way := copies.recovery_plan()) is not None
    assert way.command == f"kage mirror force {TAG} db-02"


def test_recovery_plan_creates_replica_on_in_sync_node() -> None:
    state = (Disk(Holds.BLANK, counts=False, on=True), Disk(Holds.BLANK, counts=True, on=True))
    for owner in (None, "db-01"):
        assert (way := observed(state, owner).recovery_plan()) is not None
        assert way.command.endswith(f"kage mirror create {TAG} db-02")


def test_unreachable_replica_may_be_newer_if_in_sync_set_is_empty() -> None:
    state = (Disk(Holds.WHOLE, counts=False, on=True), Disk(Holds.WHOLE, counts=False, on=False))
    assert (way := observed(state).recovery_plan()) is not None
    assert (way.repair_first, way.command) == (("db-02",), f"kage mirror force {TAG} db-01")
    assert observed(state).describe_loss("force", "db-01") == "the data that exists only on db-02"


def test_incomplete_replica_yields_rejection_and_recovery_plan() -> None:
    cut = (Disk(Holds.PARTIAL, counts=False, on=True), Disk(Holds.WHOLE, counts=True, on=False))
    assert (
        observed(cut).rejection("force", "db-01") == "the replica on db-01 is incomplete and cannot be used"
    )
    way = observed(cut).recovery_plan()
    assert way is not None
    assert way.repair_first == ("db-02",)
    assert way.command == "kage mirror create mirror-dir1 db-01 --overwrite --lose-writes-of db-02"


@pytest.mark.parametrize(
    ("counts", "other", "needs_option"),
    [
        (True, Disk(Holds.WHOLE, counts=True, on=True), False),
        (True, Disk(Holds.WHOLE, counts=True, on=False), True),
        (True, Disk(Holds.WHOLE, counts=False, on=False), True),
        (False, Disk(Holds.WHOLE, counts=False, on=False), True),
        (False, Disk(Holds.WHOLE, counts=False, on=True), True),
        (False, Disk(Holds.BLANK, counts=False, on=True), False),
    ],
)
def test_unconvert_requires_lose_writes_of_for_possibly_newer_replica(
    counts: bool, other: Disk, needs_option: bool
) -> None:
    state = (Disk(Holds.WHOLE, counts=counts, on=True), other)
    why = observed(state).rejection("unconvert", "db-01")
    assert why.endswith("--lose-writes-of db-02") if needs_option else not why
    assert observed(state).rejection("unconvert", "db-01", lose=["db-02"]) == ""
    assert "kage stop" in observed(state, "db-01").rejection("unconvert", "db-01", lose=NODES)


def test_wipe_accepts_in_sync_replica_only_if_peer_is_unconverted() -> None:
    for state, owner in product(states(2), (None, "db-02")):
        if state[1] != Disk(Holds.WHOLE, counts=True, on=True):
            continue
        copies = observed(state, owner)
        assert copies.rejection("wipe", "db-02"), state
        allowed = not replace(copies, filesystem_on=("db-01",)).rejection("wipe", "db-02")
        assert allowed == (owner is None and state[0] == Disk(Holds.FOREIGN, counts=True, on=True)), state
