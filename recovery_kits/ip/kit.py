"""A virtual IPv4 or IPv6 address on one network device, by netlink.

Invariants: `remove` returns only when no device of this node holds the address; nothing here needs the
network; an address that somebody else put there (another device, another prefix length) is reported and
not adopted; one that somebody takes away while it is in service is back at once.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface
from typing import Annotated, TypeVar

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.core.model import Thing
from agent.system.blocking import Blocking
from recovery_kits.contract import Check, Finding, Kit, Tools, address_on_node
from recovery_kits.ip.announce import announce
from recovery_kits.ip.links import AddressPlace, AddressView, Links, LinkState, taken
from recovery_kits.linux.netlink import MESSAGE_BYTES

T = TypeVar("T")
LIMIT_S = 5.0  # for the kernel, which answers within a millisecond unless it is busy with its devices
MOST, WITHIN_S = 10, 10.0  # so often within so long it is put back: who takes it then means it
GAP_S = 0.1  # for which it may be away until it is back


@dataclass(frozen=True, kw_only=True)
class IpParameters:
    """The `ip` kit's parameters."""

    address: Annotated[
        IPv4Interface | IPv6Interface,
        Meta(
            description="The virtual address with its prefix length; /32 (IPv6: /128) unless the "
            "device should also get a route to the address's whole network."
        ),
    ]
    device: Annotated[
        str,
        Meta(
            description="The network device that holds the address while in service.",
            min_length=1,
            max_length=15,
            examples=["eth0"],
        ),
    ]
    announce: Annotated[
        bool,
        Meta(
            description="Announce to the neighbours on the link that the address has moved (gratuitous ARP, "
            "unsolicited neighbour advertisement). Off: in a VPC it is the route that moves."
        ),
    ] = False

    def __post_init__(self) -> None:
        address = self.address.ip
        if address.is_multicast or address.is_loopback or address.is_unspecified:
            raise BadParameter("address", f"{address} can't be a virtual address")
        network = self.address.network
        ends = {network.network_address, network.broadcast_address}
        if isinstance(self.address, IPv4Interface) and network.prefixlen < 31 and address in ends:
            raise BadParameter("address", f"{address} is the first or the last of {network}: write a host's")


class IpKit(Kit[IpParameters]):
    """An address, e.g. 10.1.0.10/32 on eth0."""

    kind = "ip"
    brings, looks_at = (), ("network devices",)
    summary = "a virtual IPv4 or IPv6 address on a network device"
    Parameters = IpParameters
    is_application = False

    def __init__(self, parameters: IpParameters, tools: Tools, *, links: Links | None = None) -> None:
        super().__init__(parameters, tools)
        self._links = links or Links()
        self._kernel = Blocking("the kernel", limit_s=LIMIT_S)

    @classmethod
    def touches(cls, parameters: IpParameters) -> tuple[Thing, ...]:
        """The address; one of a link's own is there once on each device."""
        address = parameters.address.ip
        if address.is_link_local:
            return (Thing(f"address {address} on {parameters.device}", local=True),)
        return (address_on_node(address),)

    @classmethod
    def answers_on(cls, parameters: IpParameters) -> tuple[IPv4Address | IPv6Address, ...]:
        """The address."""
        return (parameters.address.ip,)

    async def restore(self) -> None:
        """Add the address; what is there already stays."""
        view = await self._look("restore")
        link = view.links.get(self.parameters.device)
        if link is None:
            raise self.error("restore", f"no such device {self.parameters.device}{_known(view)}")
        if not link.up:
            raise self.error("restore", f"{self.parameters.device} is down")
        if strangers := self._strangers(view):
            raise self.error("restore", self._stranger_text(strangers[0]))
        if any(holder.duplicate for holder in view.holders):  # adding without detection fixes it
            await self._delete("restore", view.holders)
            view.holders.clear()
        if not view.holders:
            await self._add("restore")
        if self.parameters.announce:
            self._announce(link)

    async def remove(self) -> None:
        """Drop the address; needs no network."""
        view = await self._look("remove")
        device = self.parameters.device
        await self._delete("remove", [one for one in view.holders if one.device == device])
        if elsewhere := [one for one in view.holders if one.device != device]:
            raise self.error("remove", self._stranger_text(elsewhere[0]))

    async def force_remove(self) -> None:
        """Drop the address from whatever device has it."""
        await self._delete("force-remove", (await self._look("force-remove")).holders)

    async def quick_check(self) -> Check:
        """The address is there and usable, the link is up."""
        try:
            view = await self._view()
            if not view.holders:
                await asyncio.sleep(GAP_S)  # it may be on its way back
                view = await self._view()
        except OSError as problem:
            return Check.unknown(f"the kernel doesn't report its addresses: {problem}")
        device, address = self.parameters.device, self.parameters.address
        if device not in view.links:
            return Check.failed(f"no such device {device}")
        if not view.links[device].up:
            return Check.failed(f"{device} is down")
        if strangers := self._strangers(view):
            return Check.failed(self._stranger_text(strangers[0]))
        if not view.holders:
            return Check.failed(f"{address} is not on {device}")
        if any(holder.duplicate for holder in view.holders):
            return Check.failed(f"{address.ip} is in use on another machine of this link")
        if not all(holder.usable for holder in view.holders):
            return Check.unknown(f"{address.ip} is still being checked for duplicates")
        return Check.ok()

    async def attend(self) -> None:
        """Put the address back whenever somebody takes it away, and tell people who it was.

        As systemd-networkd does with every address that it didn't make, whenever it configures a link.
        """
        loop, address = asyncio.get_running_loop(), self.parameters.address.ip
        with await self._do(self._links.listen) as ear:
            times: deque[float] = deque(maxlen=MOST)
            who: str | None = "somebody"  # before this began
            while True:
                if who and await self._put_back(who):
                    if len(times) == MOST and loop.time() - times[0] < WITHIN_S:
                        raise self.error("attend", f"{address} is removed again and again by {who}")
                    times.append(loop.time())
                try:
                    who = taken(await loop.sock_recv(ear, MESSAGE_BYTES), address)
                except OSError as problem:
                    if problem.errno != errno.ENOBUFS:  # more was told than could be kept
                        raise
                    who = "somebody"

    async def _put_back(self, who: str) -> bool:
        """Whether it was away, and is back; with its device gone or down that is left to the next check."""
        address, device = self.parameters.address, self.parameters.device
        view = await self._view()
        link = view.links.get(device)
        if view.holders or link is None or not link.up:
            return False
        adding = asyncio.create_task(self._add("attend"))
        try:
            await asyncio.shield(adding)
        finally:  # also when this is cancelled: a remove that follows must find the address
            await asyncio.wait({adding})
        self.tools.tell(f"{who} removed {address} from {device}; it was added again")
        if self.parameters.announce:
            self._announce(link)
        return True

    async def validate(self) -> list[Finding]:
        """The device, and who else has the address."""
        view = await self._look("validate")
        device = self.parameters.device
        if device not in view.links:
            return [Finding(f"no such device {device}{_known(view)}", "set device for this node")]
        address = self.parameters.address.ip
        findings = [
            Finding(
                self._stranger_text(one), f"ip address del {address}/{one.prefix_length} dev {one.device}"
            )
            for one in self._strangers(view)
        ]
        if not view.links[device].up:
            findings.append(Finding(f"{device} is down", f"ip link set {device} up"))
        return findings

    async def _add(self, action: str) -> None:
        address, device = self.parameters.address, self.parameters.device
        try:
            await self._do(lambda: self._links.add(address, device))
        except OSError as problem:
            if problem.errno != errno.EEXIST:
                raise self.error(action, f"{address} can't be added to {device}: {problem}") from problem

    async def _delete(self, action: str, holders: list[AddressPlace]) -> None:
        for holder in holders:
            written = type(self.parameters.address)((self.parameters.address.ip, holder.prefix_length))
            if written.version == 4 and holder.prefix_length < 32:
                await self._keep_others(holder.device)
            try:
                await self._do(partial(self._links.delete, written, holder.device))
            except OSError as problem:
                if holder in (await self._look(action)).holders:  # else somebody else was quicker
                    why = f"{written} can't be taken from {holder.device}: {problem}"
                    raise self.error(action, why) from problem

    async def _keep_others(self, device: str) -> None:
        try:
            await self._do(lambda: self._links.keep_others(device))
        except OSError as problem:
            self.tools.log(
                f"other addresses of its network may have been removed from {device} with it: {problem}"
            )

    def _announce(self, link: LinkState) -> None:
        try:
            announce(self.parameters.device, link.mac, self.parameters.address.ip)
        except (OSError, ValueError) as problem:
            raise self.error(
                "restore", f"the address was added, but can't be announced: {problem}"
            ) from problem

    def _strangers(self, view: AddressView) -> list[AddressPlace]:
        """Where the address is, but shouldn't be."""
        own = (self.parameters.device, self.parameters.address.network.prefixlen)
        return [one for one in view.holders if (one.device, one.prefix_length) != own]

    def _stranger_text(self, holder: AddressPlace) -> str:
        address, device = self.parameters.address, self.parameters.device
        return f"{address.ip} exists as {holder}, not /{address.network.prefixlen} on {device}"

    async def _look(self, action: str) -> AddressView:
        try:
            return await self._view()
        except OSError as problem:
            raise self.error(action, f"the kernel doesn't report its addresses: {problem}") from problem

    async def _view(self) -> AddressView:
        """Raises OSError."""
        return await self._do(lambda: self._links.view(self.parameters.address.ip, self.parameters.device))

    async def _do(self, work: Callable[[], T]) -> T:
        return await self._kernel.do(work)


def _known(view: AddressView) -> str:
    return f"; there are {', '.join(sorted(view.links))}"
