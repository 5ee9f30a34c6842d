"""Simulated state stores, which execute the `Persist` effects of the cores.

Each store performs one write at a time. If several writes are waiting, only the newest is performed.
"""

from typing import TYPE_CHECKING

from agent.core.effects import Persist
from agent.core.events import Persisted, PersistFailed
from tests.simulated.machine import Agent, Machine

if TYPE_CHECKING:
    from tests.simulated.world import World


class Disks:
    """The simulated state stores of all hosts."""

    def __init__(self, world: World) -> None:
        self._world = world

    def persist(self, machine: Machine, agent: Agent, record: Persist) -> None:
        """Queue a write of the durable state, and start it now if no other write is in progress."""
        agent.to_persist = record
        if not agent.writing:
            self._start_write(machine, agent, record)

    def write(self, machine: Machine, record: Persist) -> None:
        """Commit the durable state to the host's disk, and report its registers to the invariant checkers."""
        machine.disk, machine.disk_boot = record.durable, machine.boots
        self._world.counts["records on disk"] += 1
        for register in record.durable.registers:
            self._world.notify_register_stored(register)

    def _start_write(self, machine: Machine, agent: Agent, record: Persist) -> None:
        agent.writing = True
        self._world.deliver_to(machine, agent, machine.persist_ms, self._finish_write, machine, agent, record)

    def _finish_write(self, machine: Machine, agent: Agent, record: Persist) -> None:
        world, at = self._world, machine.clock(self._world.now)
        agent.writing = False
        if agent.to_persist is record:
            agent.to_persist = None
        if machine.disk_full:
            world.counts["records that failed"] += 1
            world.step(machine, agent, PersistFailed(at, record.serial, "no space left on device"))
        else:
            self.write(machine, record)
            world.step(machine, agent, Persisted(at, record.serial))
        if agent.to_persist is not None and not agent.writing and machine.is_run_by(agent):
            self._start_write(machine, agent, agent.to_persist)
