"""An in-memory document store with scripted faults, and the real arbiter implementation on top of it."""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import dataclass
from enum import Enum
from typing import Literal

from agent.arbiters.conditional import ConditionalArbiter
from agent.arbiters.contract import Version
from agent.arbiters.store import Mismatch
from agent.aws.errors import AwsError, AwsFault

Call = Literal["read", "write"]
LIMIT_S = 1.5  # The default timeout of an arbiter call.


class Trouble(Enum):
    """A fault that can be injected into one request to the arbiter's store."""

    THROTTLED = "refused: too many requests"
    BROKEN = "answered with a server error, not applied"
    CONTENDED = "answered that another write is under way"
    LOST_BEFORE = "cut off, not applied"
    LOST_AFTER = "cut off, applied"
    SLOW_ANSWER = "applied, the answer comes too late"
    LATE = "applied after its caller gave up"
    HANG = "never answered, not applied"
    DENIED = "refused: not permitted"
    GONE = "refused: no such place"


_RAISED = {
    Trouble.THROTTLED: (AwsFault.THROTTLED, "Throttling"),
    Trouble.BROKEN: (AwsFault.SERVER, "InternalError"),
    Trouble.CONTENDED: (AwsFault.SERVER, "ConditionalRequestConflict"),
    Trouble.LOST_BEFORE: (AwsFault.NETWORK, "ConnectionClosed"),
    Trouble.LOST_AFTER: (AwsFault.NETWORK, "ConnectionClosed"),
    Trouble.DENIED: (AwsFault.AUTH, "AccessDenied"),
    Trouble.GONE: (AwsFault.NOT_FOUND, "NoSuchPlace"),
}
_APPLIED = frozenset({Trouble.LOST_AFTER, Trouble.SLOW_ANSWER})
SILENT = frozenset({Trouble.SLOW_ANSWER, Trouble.LATE, Trouble.HANG})


@dataclass
class _Entry:
    call: Call
    trouble: Trouble
    left: int | None


@dataclass(frozen=True)
class _Write:
    name: str
    content: bytes
    expected: Version | None


class ScriptedStore:
    """An in-memory `DocumentStore` whose requests fail as scripted with `inject_fault`."""

    def __init__(self, *, keeps_conditions: bool = True) -> None:
        self.documents = dict[str, bytes]()
        self.calls = list[Call]()  # oldest first
        self._script, self._late = list[_Entry](), list[_Write]()
        self._keeps_conditions = keeps_conditions

    def trouble(self, call: Call, trouble: Trouble, left: int | None = 1) -> None:
        """Inject a fault into the next `left` reads or writes, or into all of them if `left` is None."""
        self._script.append(_Entry(call, trouble, left))

    def heal(self) -> None:
        """Remove all injected faults. Writes that have already been delayed remain pending."""
        self._script.clear()

    def apply_late_writes(self) -> None:
        """Deliver the writes that a `LATE` fault delayed, and apply those whose version condition still
        holds.
        """
        arriving, self._late = self._late, []
        for write in arriving:
            if self._fits(write):
                self.documents[write.name] = write.content

    async def get(self, name: str) -> tuple[bytes, Version] | None:
        """Return the document and its version, or None if the document does not exist."""
        trouble = self._begin("read")
        await self._end(trouble)
        content = self.documents.get(name)
        return None if content is None else (content, _version(content))

    async def put(self, name: str, content: bytes, expected: Version | None) -> Version:
        """Store the document if its current version is `expected`, and otherwise raise
        `VersionMismatchError`.
        """
        write, trouble = _Write(name, content, expected), self._begin("write")
        await asyncio.sleep(0)  # Yield to the event loop so that concurrent writes can race.
        if trouble is Trouble.LATE:
            self._late.append(write)
        if trouble is None or trouble in _APPLIED:
            if not self._fits(write):
                raise Mismatch
            self.documents[name] = content
        await self._end(trouble)
        return _version(content)

    def place(self, name: str) -> str:
        """Return a description of the document's location for use in messages."""
        return f"the test's document {name}"

    def step(self, error: AwsError) -> str:
        """Return a placeholder remedy for `error`."""
        return f"mend the script: {error.code}"

    async def load(self) -> None:
        """Do nothing, because this store has no client to load."""

    def close(self) -> None:
        """Do nothing, because this store holds no resources."""

    def _fits(self, write: _Write) -> bool:
        current = self.documents.get(write.name)
        version = None if current is None else _version(current)
        return version == write.expected or not self._keeps_conditions

    def _begin(self, call: Call) -> Trouble | None:
        self.calls.append(call)
        for entry in self._script:
            if entry.call == call and entry.left != 0:
                if entry.left is not None:
                    entry.left -= 1
                return entry.trouble
        return None

    async def _end(self, trouble: Trouble | None) -> None:
        if trouble in SILENT:
            await asyncio.Event().wait()  # Block until the caller's timeout cancels the request.
        if trouble is not None:
            kind, code = _RAISED[trouble]
            raise AwsError(kind, "Scripted", code, text="as the script says")


class ScriptedArbiter(ConditionalArbiter):
    """The real arbiter implementation on a `ScriptedStore`. Several arbiters can share one store."""

    def __init__(self, store: ScriptedStore | None = None, *, limit_s: float = LIMIT_S) -> None:
        self.store = store or ScriptedStore()
        super().__init__(self.store, limit_s=limit_s)


def _version(content: bytes) -> Version:
    return Version(hashlib.sha256(content).hexdigest())
