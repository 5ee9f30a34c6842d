"""Tests that a health policy moves or restarts a hierarchy at a limited rate, in a simulated cluster."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from agent.config.errors import BadParameter
from agent.config.schema.health import HealthSetup, HealthTable
from agent.core.effects import Kind
from agent.core.events import Event
from agent.core.ids import NodeId
from agent.core.messages import Command, Maintain, Maintenance
from agent.core.model import Hierarchy
from agent.core.policy.reconcile import restart_rejection
from agent.i18n import in_english
from agent.plan.pools.health import Policy, PolicyMode, Reaction
from agent.pools import policy_sampler
from agent.pools.health_policies import HierarchyHealth
from agent.pools.policy_sampler import PolicySampler
from recovery_kits.contract import CommandFailed
from tests.core.reference import GROUPWARE, A, B, running
from tests.support.services import (
    FakeClock,
    NoConsumption,
    SimulatedView,
    make_config,
    make_context,
    make_moves,
)

MINUTE_MS = 60_000
LEAK = Policy(
    name="leak",
    of=(GROUPWARE,),
    memory_above=85,
    lasting_ms=10_000,
    restart_every_ms=2 * MINUTE_MS,
    mode=PolicyMode.AUTOMATIC,
)
HEAP = replace(LEAK, memory_above=None, command=("/bin/heap",), command_above=87.5)


class LeakingCluster:
    """A simulated cluster whose hierarchy exceeds the memory threshold a minute after each start, on any
    node.
    """

    def __init__(self, policy: Policy = LEAK) -> None:
        self.world, self.policy = running(), policy
        self.target_problem, self.notices = "", list[str]()
        self.sharers = 1  # The number of processes that share all of the memory.
        self.output: str | Exception | None = ""  # The result of the policy's command, or None if it hangs.
        self.command_nodes = set[str]()
        self.moves = list[int]()  # Simulated time of each move or restart.
        self.clock = FakeClock(lambda: self.world.machines[A].clock(self.world.now) / 1_000, epoch_s=10**9)
        self.watches = [self._watch(each) for each in (A, B)]

    def _watch(self, me: NodeId) -> HierarchyHealth:
        async def command(given: Command) -> Any:
            self.moves.append(self.world.now)
            request = self.world.command(me, given)
            self.world.run(1_000)
            return self.world.answers[request]

        view, clock, cluster = SimulatedView(self.world, me), self.clock, self

        class Leak(NoConsumption):
            def memory_percent(self, spec: Hierarchy) -> float:
                since = view.local_hierarchies()[spec.name].since
                return 90.0 if clock.boottime_ms() - since > MINUTE_MS else 10.0

            async def exact_memory_percent(self, spec: Hierarchy) -> float:
                return self.memory_percent(spec) / cluster.sharers

            def check_ms(self, spec: Hierarchy) -> int:
                return 900

        async def check_target(_name: object, target: NodeId | None, _checks: object) -> str:
            return self.target_problem if target else ""  # Without a target, any sound standby suffices.

        def feed(event: Event) -> None:
            machine = self.world.machines[me]
            assert machine.agent is not None
            self.moves.append(self.world.now)
            self.world.step(machine, machine.agent, event)

        config = make_config(self.world.cluster, health=(HealthSetup(self.policy, ()),))
        context = make_context(
            me,
            config,
            clock=clock,
            cluster=view,
            submit=command,
            emit=lambda _kind, _severity, text: self.notices.append(in_english(text)),
        )
        return HierarchyHealth(
            context,
            Leak(),
            feed,
            moves=make_moves(context, check_target),
            sampler=PolicySampler(context, Leak(), self._run_program),
        )

    async def _run_program(self, *_argv: str, env: Any) -> str:
        self.command_nodes.add(env["KAGE_NODE"])
        if isinstance(self.output, Exception):
            raise self.output
        return await asyncio.Future[str]() if self.output is None else self.output

    def run(self, minutes: int) -> None:
        until = self.world.now + minutes * MINUTE_MS
        while self.world.now < until:
            self.world.run(10_000)
            for each in self.watches:
                asyncio.run(each.evaluate())


def test_health_moves_that_do_not_help_become_rarer_and_end() -> None:
    leaking = LeakingCluster(replace(LEAK, restarts_most=2))
    leaking.run(23)
    assert len(leaking.moves) == 4, "two from each node: it doesn't help"
    pauses = [after - before for before, after in zip(leaking.moves, leaking.moves[1:], strict=False)]
    assert [pause // LEAK.restart_every_ms for pause in pauses] == [1, 2, 2]


def test_restart_reaction_restarts_in_place_up_to_max_restarts() -> None:
    leaking = LeakingCluster(replace(LEAK, reaction=Reaction.RESTART))
    leaking.run(18)
    assert leaking.world.in_service(GROUPWARE) == [A]
    begun = [each.kind for _, _, each in leaking.world.notices if each.kind is Kind.IN_SERVICE]
    assert len(leaking.moves) == 3, "it doesn't help"
    assert len(begun) == 1 + 3


@pytest.mark.parametrize("about", [{"hierarchy": GROUPWARE}, {"node": A}])
def test_health_move_is_deferred_until_maintenance_ends(
    about: dict[str, Any],
) -> None:
    leaking = LeakingCluster()
    until_ms = leaking.world.now + 5 * MINUTE_MS
    leaking.world.command(A, Maintain(word=Maintenance(since_ms=0, until_ms=until_ms, **about)))
    leaking.run(4)
    assert leaking.moves == []
    leaking.run(2)
    assert len(leaking.moves) == 1
    assert leaking.world.in_service(GROUPWARE) == [B]


@pytest.mark.parametrize("reaction", Reaction)
def test_policy_skips_hierarchy_with_operator_stopped_resource(
    reaction: Reaction,
) -> None:
    leaking = LeakingCluster(replace(LEAK, reaction=reaction))
    node_context = leaking.world.node(A).context
    resource = next(iter(node_context.machines[GROUPWARE].state.resources.values()))
    resource.stopped = True
    leaking.run(4)
    assert leaking.moves == []
    assert "an operator stopped" in restart_rejection(node_context, GROUPWARE, leaking.clock.boottime_ms())


@pytest.mark.parametrize(("reaction", "attempts"), [(Reaction.SWITCH_OVER, 2), (Reaction.RESTART, 1)])
def test_slowness_that_no_start_relieves_ends_on_first_node(reaction: Reaction, attempts: int) -> None:
    policy = replace(
        LEAK, memory_above=None, slower_than_ms=500, restart_every_ms=MINUTE_MS, reaction=reaction
    )
    slow = LeakingCluster(policy)
    slow.run(6)
    assert (len(slow.moves), slow.world.in_service(GROUPWARE)) == (attempts, [A])
    assert "will not be restarted again" in slow.notices[-1]


def test_health_move_waits_until_target_has_access_to_aws() -> None:
    leaking = LeakingCluster()
    leaking.target_problem = "access denied"
    leaking.run(4)
    assert leaking.moves == []
    assert sum("access denied" in text for text in leaking.notices) == 1
    leaking.target_problem = ""
    leaking.run(1)
    assert leaking.world.in_service(GROUPWARE) == [B]


def test_shared_memory_does_not_violate_policy() -> None:
    leaking = LeakingCluster()
    leaking.sharers = 16
    leaking.run(2)
    assert not leaking.notices


@pytest.mark.parametrize("output", ["88\n", " 87.6 %\r\n", "1.2e+09"])
def test_command_value_above_threshold_moves_hierarchy(output: str) -> None:
    leaking = LeakingCluster(replace(HEAP, restart_every_ms=MINUTE_MS))
    leaking.output = "87.5"
    leaking.run(1)
    assert (leaking.notices, leaking.command_nodes) == ([], {A})
    leaking.output = output
    leaking.run(1)
    assert "above 87.5 for 10 s" in leaking.notices[0]
    assert leaking.world.in_service(GROUPWARE) == [B]


@pytest.mark.parametrize(
    "output", ["", "inf", "99,5", "99\n98", None, FileNotFoundError(), CommandFailed(["/bin/heap"], 1, "99")]
)
def test_broken_command_only_warns_until_it_works_again(
    output: str | Exception | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policy_sampler, "COMMAND_TIMEOUT_S", 0)
    leaking = LeakingCluster(HEAP)
    leaking.output, health = output, leaking.watches[0]
    leaking.run(1)
    (warning,) = leaking.notices
    assert "cannot measure" in warning
    leaking.output = "1"
    asyncio.run(health.evaluate())
    assert not health._context.conditions.active()


@pytest.mark.parametrize(
    ("keys", "remedy"),
    [
        ({"command": ("/bin/heap",)}, "Set command_above"),
        ({"command_above": 0}, "Set command"),
        ({"command": ("heap",), "command_above": 0}, "absolute path"),
    ],
)
def test_incomplete_command_condition_is_rejected(keys: dict[str, Any], remedy: str) -> None:
    with pytest.raises(BadParameter, match=remedy):
        HealthTable(of=("shop",), **keys)
