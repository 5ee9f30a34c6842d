"""The cluster-wide list of console tokens that were revoked by signing out.

Tokens are signed and not stored, so ending a session early requires a revocation list. The nodes merge their
lists by RPC, and each stores its own copy.

Invariants:
- An entry is removed only when its token has expired.
- The limit applies to each user separately, so that no user can prevent another user's sign-out.
- Nothing is sent or written while the list is empty.
"""

import asyncio
import logging
import time
from collections.abc import Collection, Mapping

import msgspec

from agent.comm.rpc import Method, json_of
from agent.core.ids import NodeId
from agent.runtime.context import ServiceContext
from agent.storage.document_file import DocumentFile
from agent.storage.stores import StoreKind

FILE = "sign-outs.json"  # Relative to the state directory.
MAX_REVOKED_PER_USER = 200  # Beyond this, the node accepts no further sign-out of that user.
DISK_TIMEOUT_S = 1.0


class _Entry(msgspec.Struct, frozen=True, array_like=True):
    """The expiry time and the user of a revoked token."""

    until: float
    user: str


_Entries = dict[str, _Entry]  # By token ID.
EXCHANGE = Method("sign-outs", json_of(_Entries), json_of(_Entries), 2.0)

_log = logging.getLogger(__name__)


class TooManySignOutsError(Exception):
    """The user has reached the limit of revoked tokens."""


class SignOuts:
    """Records revoked tokens on this node, and replicates them to the other voters."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._entries = _Entries()
        self._file = DocumentFile(
            StoreKind.SIGN_OUTS,
            context.state_dir / FILE,
            _Entries,
            merge=self._add,
            snapshot=lambda: self._entries,
            timeout_s=DISK_TIMEOUT_S,
            emit=context.emit,
        )
        self._informed = set[NodeId]()  # The peers that are known to have all entries.
        self._retry: asyncio.Task[list[NodeId]] | None = None
        context.rpc.register(EXCHANGE, self._handle_exchange)

    async def revoked(self) -> Collection[str]:
        """Return the IDs of the revoked tokens, and resend them in the background to peers that lack them.

        The console calls this periodically, so a peer that missed a sign-out receives it when it returns.
        """
        await self._merge({})
        if self._entries and self._uninformed() and (self._retry is None or self._retry.done()):
            self._retry = asyncio.create_task(self._exchange(), name="sign-outs")
        return self._entries.keys()

    async def revoke(self, user: str, tokens: Mapping[str, float]) -> list[NodeId]:
        """Revoke a user's tokens, given their expiry times by ID, and return the peers yet to confirm it.

        Raise TooManySignOutsError if the user has reached the limit.
        """
        await self._merge({})
        if sum(entry.user == user for entry in self._entries.values()) >= MAX_REVOKED_PER_USER:
            raise TooManySignOutsError
        await self._merge({id_: _Entry(until, user) for id_, until in tokens.items()})
        return await self._exchange()

    def _uninformed(self) -> list[NodeId]:
        return [peer for peer in self._context.peers if peer not in self._informed]

    async def _exchange(self) -> list[NodeId]:
        replies, failures = await self._context.rpc.call_all(self._uninformed(), EXCHANGE, self._entries)
        for peer, entries in replies.items():
            await self._merge(entries)
            if entries.keys() >= self._entries.keys():
                self._informed.add(peer)
        return sorted(failures)

    async def _handle_exchange(self, entries: _Entries) -> _Entries:
        await self._merge(entries)
        return self._entries

    async def _merge(self, entries: Mapping[str, _Entry]) -> None:
        """Add entries, drop the expired ones, and store the list if it has grown."""
        await self._file.load()
        if not self._add(entries):
            return
        try:
            await self._file.save()
        except OSError as error:
            _log.warning("Cannot store a console sign-out in %s: %s", self._file.path, error)

    def _add(self, entries: Mapping[str, _Entry]) -> bool:
        """Add entries in memory, drop the expired ones, and return whether any entry is new."""
        now = time.time()
        known = self._entries
        self._entries = {id_: entry for id_, entry in {**known, **entries}.items() if entry.until > now}
        has_grown = not self._entries.keys() <= known.keys()
        if has_grown:
            self._informed.clear()
        return has_grown
