"""Exchanges the time of each systemd timer's last run between the nodes of its hierarchy.

Both sides keep the later time, so the order and the repetition of exchanges do not matter.
"""

from contextlib import suppress

import msgspec

from agent.comm.rpc import Method, json_of
from agent.core.ids import Tag
from agent.runtime.context import ServiceContext
from agent.system.blocking import DiskRunner

TIMEOUT_S = 1.0  # A peer that is alive but does not respond delays the start of a timer by this much.
DISK_TIMEOUT_S = 3.0


class Stamp(msgspec.Struct, frozen=True):
    """The last run of a timer that the sender knows of."""

    unit: str
    time: float  # The Unix time, or 0 if the sender knows of no run.


EXCHANGE = Method("timer-stamp", json_of(Stamp), json_of(float), TIMEOUT_S)


class TimerStamps:
    """The client and the server of the RPC that merges the stamps of a timer."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._disk = context, DiskRunner(DISK_TIMEOUT_S)
        context.rpc.register(EXCHANGE, self._handle_exchange)

    async def share(self, tag: Tag) -> bool:
        """Implement `Tools.share_timer` for the resource `tag`. Raise OSError if the local disk fails."""
        context, cluster = self._context, self._context.cluster
        if (unit := self._timers().get(tag)) is None:
            return False
        peers = [peer for peer in cluster.alive_peers() if peer in context.config.resources[tag].parameters]
        own = await self._advance(Stamp(unit, 0.0))
        times, _ = await context.rpc.call_all(peers, EXCHANGE, Stamp(unit, own))
        await self._advance(Stamp(unit, max(times.values(), default=0.0)))
        return True

    def _timers(self) -> dict[Tag, str]:
        """Return the units of this node's timer resources. Each instance of a pool has its own timers."""
        config, me = self._context.config, self._context.me
        if me not in config.cluster.nodes:
            return {}
        setups = (
            config.resources[item.tag] for spec in config.cluster.hierarchies for item in spec.resources
        )
        return {
            setup.tag: unit
            for setup in setups
            if setup.kit == "systemd"
            and me in setup.parameters
            and (unit := setup.parameters[me].unit).endswith(".timer")
        }

    async def _handle_exchange(self, stamp: Stamp) -> float:
        if stamp.unit in self._timers().values():
            with suppress(OSError):  # The store check reports the disk.
                return await self._advance(stamp)
        return 0.0

    async def _advance(self, stamp: Stamp) -> float:
        from recovery_kits.systemd.timer import advance_stamp  # noqa: PLC0415 (a kit is loaded only if it is used)

        return await self._disk.run(lambda: advance_stamp(stamp.unit, stamp.time))
