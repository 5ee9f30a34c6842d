"""Random outcomes for kit actions, fencing and host resets."""

from random import Random

from agent.core.effects import StartAction
from agent.core.enums import Action, Fault, Outcome
from agent.core.ids import Tag
from agent.core.protocol_version import CURRENT_VERSION
from tests.simulated.kits import STOP_ACTIONS
from tests.simulated.machine import Agent, Machine
from tests.simulated.script import FenceResult, Script, ScriptedResult

RANDOM_DETAIL = "as drawn"


class RandomScript(Script):
    """A `Script` that chooses every outcome at random, except for those that a test has scripted."""

    def __init__(self, seed: int, grant_ms: int, versions: tuple[int, ...] = (CURRENT_VERSION,)) -> None:
        """Create the script. Successive agent starts cycle through the protocol versions in `versions`."""
        super().__init__(seed)
        self._grant_ms, self._versions, self._agent_starts = grant_ms, versions, 0
        # A separate generator keeps the number of probes from changing the faults of a recorded seed.
        self._probe_random = Random(seed)
        self._drift_random = Random(seed + 1)
        # The resources whose check passes on standbys too, like one that connects to the virtual address.
        self.always_passing = frozenset[Tag]()
        # The share of actions that fail, hang or have an unknown result. Half as many again are accepted
        # without a visible effect.
        self.failure_rate = 0.0

    def default_result(self, machine: Machine, start: StartAction) -> ScriptedResult:
        """Return a random action result. `failure_rate` is split equally among failures, hangs and unknown
        results.
        """
        is_probe = machine.agent is not None and _is_probe(machine.agent, start)
        random = self._probe_random if is_probe else self.random
        roll, takes_ms = random.random(), max(1, start.limit_ms // 400) * machine.slow
        if roll < self.failure_rate / 3:
            # A third of the failed checks find a setting that another tool has changed.
            is_drift = start.action is Action.CHECK and self._drift_random.random() < 1 / 3
            scope = Fault.IN_PART if is_drift else Fault.HERE
            return ScriptedResult(Outcome.FAILED, takes_ms, RANDOM_DETAIL, fault=scope)
        if roll < self.failure_rate * 2 / 3:
            return ScriptedResult(detail=RANDOM_DETAIL, hangs=True)
        unanswered = roll < self.failure_rate and start.action not in STOP_ACTIONS
        # Accepted, but not yet visible.
        unseen = self.failure_rate <= roll < self.failure_rate * 1.5 and start.action not in STOP_ACTIONS
        unknown = unanswered or (unseen and start.action is Action.CHECK)
        fault = Fault.IN_PART if unseen else Fault.HERE
        if is_probe and start.action is Action.CHECK and start.tag in self.always_passing and not unknown:
            return ScriptedResult(Outcome.OK, takes_ms, RANDOM_DETAIL)
        return ScriptedResult(Outcome.UNKNOWN if unknown else None, takes_ms, RANDOM_DETAIL, fault=fault)

    def fence_result(self, *, reached: bool) -> FenceResult:
        """Return a random fencing result. In 20 % of the successful attempts, the confirmation is lost."""
        ms = self.random.randrange(1, self._grant_ms)
        return FenceResult(ms, powers_off=reached, confirmed=reached and self.random.random() < 0.8)

    def installed_version(self, machine: Machine) -> int:
        """Return the next protocol version in the cycle, for an agent that is starting."""
        self._agent_starts += 1
        return self._versions[(self._agent_starts - 1) % len(self._versions)]

    def off_for_ms(self) -> int | None:
        """Return a random downtime after a reset, from 2 to 29 times `dead_after`."""
        return self.random.randrange(2, 30) * self._grant_ms


def _is_probe(agent: Agent, start: StartAction) -> bool:
    """Return whether an action probes or stops a stray on a standby."""
    return not agent.node.state.hierarchies[start.hierarchy].resources[start.tag].is_busy
