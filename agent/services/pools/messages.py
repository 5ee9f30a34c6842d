"""What workers and the nodes that vote tell each other. A field that one side doesn't know is ignored."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from agent.comm.rpc import EMPTY, Method, json_of
from agent.core.ids import HierarchyId, NodeId
from agent.pools.model import InstanceState, Worker
from agent.pools.reports import Order, PoolShown
from agent.pools.state import PoolState
from agent.runtime.result import RESULT


class Errand(msgspec.Struct, frozen=True, kw_only=True):
    """A program to be run once, between an instance's end and its next start."""

    pool: str
    roll: int
    program: str


class Ran(msgspec.Struct, frozen=True, kw_only=True):
    """It has ended."""

    roll: int
    trouble: str = ""  # "": it ended well


class WorkerReport(msgspec.Struct, frozen=True, kw_only=True):
    """How a worker is."""

    node: str
    digest: str  # of its configuration
    number: int = 0  # of the book that it followed last
    refused: str = ""  # the digest of one that it can't take up
    cpu: float | None = None  # of all its cores, 0 to 1
    shares: dict[str, float] = {}  # of that, by pool
    memory_free_mib: int | None = None
    zone: str = ""
    resting: bool = False
    instances: dict[str, str] = {}  # pool -> InstanceState
    why: dict[str, str] = {}  # pool -> why its instance failed
    failed_with: dict[str, str] = {}  # pool -> the digest with which it failed, until it is up again
    ages_ms: dict[str, int] = {}  # pool -> for how long its instance has been up
    memory: dict[str, float] = {}  # pool -> percent that it has of its memory
    answers_ms: dict[str, int] = {}  # pool -> how long its slowest check took
    starts_ms: dict[str, int] = {}  # pool -> how long its instance took to start last
    ran: dict[str, Ran] = {}  # pool -> the program of a roll that ended last

    def worker(self) -> Worker:
        """The same in the planner's words; a state that only a later version has is as if nothing ran."""
        known = {each.value: each for each in InstanceState}
        return Worker(
            node=NodeId(self.node),
            zone=self.zone,
            cpu=self.cpu,
            shares={HierarchyId(name): share for name, share in self.shares.items()},
            memory_free_mib=self.memory_free_mib,
            resting=self.resting,
            why={HierarchyId(name): why for name, why in self.why.items()},
            starts_ms={HierarchyId(name): took_ms for name, took_ms in self.starts_ms.items()},
            instances={
                HierarchyId(name): known[each] for name, each in self.instances.items() if each in known
            },
        )


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """What a worker is answered."""

    ask: str  # who plans, and is to be asked from now on; "": nobody does
    number: int = 0  # of the book that this follows; a lower one than before is out of date
    runs: list[str] | None = None  # the pools of which an instance belongs there; None: whoever plans knows
    errands: list[Errand] = []
    config: str | None = None  # the text of a configuration to take up now …
    digest: str = ""  # … and its digest


class DesiredState(msgspec.Struct, frozen=True, kw_only=True):
    """All that is agreed about pools. Of two the one of the greater number holds."""

    number: int = 0  # one more with each change
    by: str = ""  # who made it: of two with one number the greater name's holds
    pools: dict[HierarchyId, PoolState] = {}
    out: dict[
        HierarchyId, int
    ] = {}  # hierarchies that were stopped with everything else, and their term then
    lost: tuple[str, ...] = ()  # workers of whose loss people were told, and not yet of their return

    def is_newer(self, than: DesiredState) -> bool:
        """Does it hold instead of the other?"""
        return (self.number, self.by) > (than.number, than.by)

    def after(
        self,
        pages: Mapping[HierarchyId, PoolState],
        by: NodeId,
        above: int = 0,
        *,
        out: Mapping[HierarchyId, int] | None = None,
        lost: tuple[str, ...] | None = None,
    ) -> DesiredState:
        """The next one; `out` and `lost`: None as it is."""
        lost = self.lost if lost is None else lost
        out = self.out if out is None else dict(out)
        return DesiredState(number=max(self.number, above) + 1, by=by, pools=dict(pages), out=out, lost=lost)


class Agreed(msgspec.Struct, frozen=True, kw_only=True):
    """A node's answer to another's book."""

    book: DesiredState  # the newest that it has
    node: str = ""
    unsaved: bool = False  # its disk didn't take that
    follows: str = ""  # who plans, as far as it hears
    digest: str = ""  # of its configuration
    places: dict[str, list[str]] | None = None  # the pools in that, and where each may run; None: unknown


AGREE = Method("pool-agree", json_of(DesiredState), json_of(Agreed), 2.0)
ORDER = Method("pool-order", json_of(Order), RESULT, 4.0)
SHOW = Method("pool-show", EMPTY, json_of(list[PoolShown]), 4.0)
# One topic serves two methods: voters register REPORT, and workers register POLL.
REPORT = Method("pool-report", json_of(WorkerReport), json_of(Assignment), 30.0)  # or until the next report
POLL = Method("pool-report", EMPTY, json_of(WorkerReport), 0.5)  # a live worker replies within milliseconds
