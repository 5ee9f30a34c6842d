"""Keeps a forwarding table's connections alive between `nft flush ruleset` and the table's repair.

A flush spares a table that a netlink socket owns. The forwarding table cannot be that table: only its owner
could change it, and `add table`, with which the table's deletion begins, fails for a persistent one.
The agent therefore owns a second, constant table. While the forwarding table is missing, it keeps the NAT
hooks registered, and drops the packets that this node's own stack would answer with a reset.

Invariants:
- No connection depends on this table while the forwarding table exists.
- The table drops packets for one period of `HOLD_S`, until it is armed again. One that a killed agent has
  left therefore cannot block a service.

Source: include/uapi/linux/netfilter/nf_tables.h. The flag `persist` needs Linux 6.9, and is set through
netlink because `nft` knows it only from version 1.1.
"""

import socket
import time
from contextlib import ExitStack, suppress

from recovery_kits.contract import Tools
from recovery_kits.haproxy.forwarding.mechanism import CLAIMED, Mechanism
from recovery_kits.haproxy.forwarding.nftables import NETFILTER, Table
from recovery_kits.linux.netlink import open_socket, u32

HOLD_S = 5
_NEW_TABLE, _DELETE_TABLE, _FLUSH_SET = 0xA00, 0xA02, 0xA0E
_OWNER, _PERSIST = 2, 4
_MAX_RETRY_S = 3_600.0


class Hold:
    """The table `kagemusha-hold-NAME-TAG`. It is optional, so its methods raise no OSError."""

    def __init__(self, name: str, tools: Tools) -> None:
        self._table = Table(f"hold-{name}", tools)
        self._owner: socket.socket | None = None
        self._retry_s, self._retry_at_s = 0.1, 0.0

    async def acquire(self, mechanism: Mechanism) -> None:
        """Create the table unless this instance owns it. The forwarding table must be intact."""
        if self._owner is not None or time.monotonic() < self._retry_at_s:
            return
        # This fails on an older kernel, and while the kit of the previous configuration owns the table.
        self._retry_s = min(2 * self._retry_s, _MAX_RETRY_S)
        self._retry_at_s = time.monotonic() + self._retry_s
        await self.release()
        with suppress(OSError), ExitStack() as cleanup:
            owner = cleanup.enter_context(open_socket(NETFILTER))
            await self._table.transact(owner, _NEW_TABLE, u32(2, socket.htonl(_PERSIST)))
            await self._table.run(_render(f"ip {self._table.name}", mechanism))
            await self._table.transact(owner, _NEW_TABLE, u32(2, socket.htonl(_PERSIST | _OWNER)))
            self._owner, self._retry_s = owner, 0.1
            cleanup.pop_all()

    async def rearm(self) -> None:
        """Prepare for the next flush, after the forwarding table has been repaired."""
        if (owner := self._owner) is not None:
            with suppress(OSError):
                await self._table.transact(owner, _FLUSH_SET, *map(self._table.select, ("holding", "spent")))

    async def release(self) -> None:
        """Delete the table, unless another instance owns it."""
        owner, self._owner = self._owner, None
        with suppress(OSError), owner or open_socket(NETFILTER) as sock:
            await self._table.transact(sock, _DELETE_TABLE, b"")


def _render(table: str, mechanism: Mechanism) -> str:
    """Return the commands that fill the table. A `table` block would try to clear its flags."""
    unclaimed = f'meta priority != {CLAIMED} iifname != "lo" {mechanism.from_client}'
    key = "meta l4proto"
    # Any NAT chain keeps the kernel translating the known flows, and any `ct` expression keeps it tracking.
    translation = f"""
        add chain {table} translation {{ type nat hook prerouting priority -109; }}
        add rule {table} translation ct state new accept
    """
    return f"""
        add set {table} holding {{ type inet_proto; flags dynamic, timeout; timeout {HOLD_S}s; size 4; }}
        add set {table} spent {{ type inet_proto; flags dynamic; size 4; }}
        add chain {table} input {{ type filter hook input priority -11; }}
        add rule {table} input {unclaimed} {key} != @spent add @holding {{ {key} }} add @spent {{ {key} }}
        add rule {table} input {unclaimed} {key} @holding drop
        {translation if mechanism.translates else ""}
    """
