"""The RPC messages and methods with which workers and voting nodes coordinate pools.

A receiver ignores fields that it does not know.
"""

from collections.abc import Mapping

import msgspec

from agent.api.reports.condition_view import ConditionView
from agent.api.reports.pools import Order, PoolShown
from agent.comm.rpc import EMPTY, Method, json_of
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.output import separate_output, with_output
from agent.plan.pools.model import InstanceState, Worker
from agent.plan.pools.state import PoolState
from agent.runtime.result import RESULT


class UpdateHook(msgspec.Struct, frozen=True, kw_only=True):
    """An update program that a worker runs once in a rolling change, while its pool instance is stopped."""

    pool: str
    roll: int
    program: str


class HookResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the update program that a worker ran for a rolling change."""

    roll: int
    trouble: str = ""  # The error message, or "" on success.
    output: str | None = None  # The program's last lines. See `agent.pools.hooks` for None.


class WorkerReport(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's periodic report of its load, configuration and pool instances to the pool planner."""

    node: str
    digest: str  # The digest of the worker's active configuration.
    number: int = 0  # The version of the desired state in the last assignment that the worker applied.
    refused: str = ""  # The digest of a configuration that the worker could not activate.
    cpu: float | None = None  # CPU utilization across all cores, from 0 to 1.
    shares: dict[str, float] = {}  # pool -> its part of `cpu`
    memory_free_mib: int | None = None
    zone: str = ""
    resting: bool = False  # Whether the worker is in maintenance.
    vacates: bool = False  # Whether that maintenance moves its instances to other workers.
    instances: dict[str, str] = {}  # pool -> InstanceState
    why: dict[str, str] = {}  # pool -> the cause of its instance's failure
    output: dict[str, str] = {}  # pool -> the output that explains `why`
    failed_with: dict[str, str] = {}  # pool -> the configuration digest at its failure, until it is up again
    ages_ms: dict[str, int] = {}  # pool -> the uptime of its instance
    memory: dict[str, float] = {}  # pool -> memory use as a percentage of its limit
    answers_ms: dict[str, int] = {}  # pool -> the duration of its slowest quick check
    command_values: dict[str, dict[str, float]] = {}  # pool -> health policy -> the value of its command
    starts_ms: dict[str, int] = {}  # pool -> the duration of its instance's most recent start
    ran: dict[str, HookResult] = {}  # pool -> the result of its most recent update program
    conditions: list[ConditionView] = []

    def describe_failure(self, pool: str) -> tuple[str, str]:
        """Return the reason and the output of the failure of a pool's instance, or two empty strings."""
        return separate_output(self.why.get(pool, ""), self.output.get(pool))

    def to_worker(self) -> Worker:
        """Convert the report to the planner's `Worker` model.

        An instance whose state only a later agent version knows is omitted, as if it were not running.
        """
        known = {state.value: state for state in InstanceState}
        return Worker(
            node=NodeId(self.node),
            zone=self.zone,
            cpu=self.cpu,
            shares={HierarchyId(name): share for name, share in self.shares.items()},
            memory_free_mib=self.memory_free_mib,
            resting=self.resting,
            vacates=self.vacates,
            why={HierarchyId(name): with_output(*self.describe_failure(name)) for name in self.why},
            starts_ms={HierarchyId(name): took_ms for name, took_ms in self.starts_ms.items()},
            instances={
                HierarchyId(name): known[state] for name, state in self.instances.items() if state in known
            },
        )


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a worker's report, which lists the instances and update programs that it should run."""

    ask: str  # The planner node, to which the worker should report from now on, or "" if there is none.
    number: int = 0  # The version of the desired state. A worker ignores a lower version than it has seen.
    runs: list[str] | None = (
        None  # The pools to run an instance of, or None if the responder is not planning.
    )
    errands: list[UpdateHook] = []  # The update programs to run.
    config: str | None = None  # The text of a configuration that the worker should activate now.
    digest: str = ""  # The digest of `config`.
    maintenance: dict[str, int] = {}  # pool -> the Unix time in milliseconds at which its maintenance ends


class DesiredState(msgspec.Struct, frozen=True, kw_only=True):
    """The desired state of all pools, replicated among the voting nodes. The higher version wins."""

    number: int = 0  # The version, which increases with each change.
    by: str = ""  # The node that wrote this version. Between equal versions, the greater name wins.
    pools: dict[HierarchyId, PoolState] = {}
    # The hierarchies that `kage stop --all` stopped, each with its term at that time.
    out: dict[HierarchyId, int] = {}
    lost: tuple[str, ...] = ()  # The workers that were reported as lost and not yet as back.

    def is_newer(self, other: DesiredState) -> bool:
        """Return whether this state supersedes `other`, comparing the version and then the writer's name."""
        return (self.number, self.by) > (other.number, other.by)

    def next_version(
        self,
        pool_states: Mapping[HierarchyId, PoolState],
        by: NodeId,
        above: int = 0,
        *,
        out: Mapping[HierarchyId, int] | None = None,
        lost: tuple[str, ...] | None = None,
    ) -> DesiredState:
        """Return the next version of the desired state, with a number that also exceeds `above`.

        `out` and `lost` keep their current values if they are None.
        """
        lost = self.lost if lost is None else lost
        out = self.out if out is None else dict(out)
        return DesiredState(
            number=max(self.number, above) + 1, by=by, pools=dict(pool_states), out=out, lost=lost
        )


class ReplicationResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A voting node's response to a peer that replicates the pools' desired state to it."""

    book: DesiredState  # The newest desired state that the responder has.
    node: str = ""
    unsaved: bool = False  # Whether the responder failed to write that state to disk.
    follows: str = ""  # The node that the responder regards as the planner.
    digest: str = ""  # The digest of the responder's configuration.
    places: dict[str, list[str]] | None = None  # The nodes of each configured pool, or None if unknown.


AGREE = Method("pool-agree", json_of(DesiredState), json_of(ReplicationResponse), 2.0)
ORDER = Method("pool-order", json_of(Order), RESULT, 4.0)
MAINTAIN = Method("worker-maintenance", json_of(Order), RESULT, 4.0)  # A voter calls this on a worker.
SHOW = Method("pool-show", EMPTY, json_of(list[PoolShown]), 4.0)
# One topic serves two methods: voters register REPORT, and workers register POLL.
# A worker shortens this timeout to its report interval.
REPORT = Method("pool-report", json_of(WorkerReport), json_of(Assignment), 30.0)
POLL = Method("pool-report", EMPTY, json_of(WorkerReport), 0.5)  # A live worker replies within milliseconds.
