"""Putting the keys of a changed key file in force, or saying why not; those before them then stay.

Keeps: keys are on this node's disk for the next start before they are in force.
"""

from __future__ import annotations

from agent.comm import keys
from agent.comm.comm import Comm
from agent.comm.keys import Keyring
from agent.core.effects import Kind, Severity
from agent.core.phrases import say
from agent.reconfig.active import KEYS
from agent.reconfig.rejected_file import FileRefused, tell_refused
from agent.reconfig.validation import Refusal
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.system.blocking import Disk


class KeyFile:
    """Of one agent."""

    def __init__(self, context: ServiceContext, comm: Comm, disk: Disk) -> None:
        self._context, self._comm, self._disk = context, comm, disk
        self.refused: FileRefused | None = None  # as long as its keys aren't those in force

    @property
    def active(self) -> Keyring:
        """The keys in use."""
        return self._comm.keyring

    async def reload(self, *, asked: bool) -> Result | None:
        """What became of it, reported as well; None if it holds what is in force."""
        try:
            ring = await self._take()
        except Refusal as refusal:
            stays, why = say("keys-stay"), refusal.message
            self.refused = tell_refused(self._context.emit, stays, why, self.refused, again=asked)
            return Result.rejected(why)
        self.refused = None
        if ring is None:
            return None
        self._context.emit(Kind.CONFIG_LOADED, Severity.INFO, say("keys-in-force", keys=str(ring)))
        return Result.done(say("keys-activated", keys=str(ring)))

    async def _take(self) -> Keyring | None:
        """Put its keys in force; None if they are. Raises Refusal."""
        comm, path, kept = self._comm, self._context.config.key_file, self._context.state_dir / KEYS
        try:
            ring = await self._disk.do(lambda: keys.load(path))
            if ring.ids == comm.key_ids:
                return None
            if reasons := comm.why_not(ring):
                raise Refusal(say("keys-unsafe", path=str(path), clauses=reasons))
            await self._disk.do(lambda: ring.keep(kept))
        except keys.KeyFileError as error:
            if isinstance(error.__cause__, FileNotFoundError):  # other nodes have it: a new one isn't the way
                raise Refusal(say("keys-missing", path=str(path), copy=str(kept))) from error
            raise Refusal(str(error)) from error
        except OSError as error:
            raise Refusal(say("about", what=str(path), why=str(error.strerror))) from error
        comm.use_keys(ring)
        return ring
