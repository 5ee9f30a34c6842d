"""An in-memory document store with scripted faults, and the real arbiter implementation on top of it."""

import asyncio
import hashlib
from dataclasses import dataclass
from enum import Enum
from typing import Literal

from agent.arbiters.conditional import ConditionalArbiter
from agent.arbiters.contract import Version
from agent.arbiters.store import VersionMismatchError
from agent.aws.errors import AwsError, AwsFault

Call = Literal["read", "write"]
CALL_TIMEOUT_S = 1.5  # The default timeout of an arbiter call.


class StoreFault(Enum):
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
    StoreFault.THROTTLED: (AwsFault.THROTTLED, "Throttling"),
    StoreFault.BROKEN: (AwsFault.SERVER, "InternalError"),
    StoreFault.CONTENDED: (AwsFault.SERVER, "ConditionalRequestConflict"),
    StoreFault.LOST_BEFORE: (AwsFault.NETWORK, "ConnectionClosed"),
    StoreFault.LOST_AFTER: (AwsFault.NETWORK, "ConnectionClosed"),
    StoreFault.DENIED: (AwsFault.AUTH, "AccessDenied"),
    StoreFault.GONE: (AwsFault.NOT_FOUND, "NoSuchPlace"),
}
_APPLIED = frozenset({StoreFault.LOST_AFTER, StoreFault.SLOW_ANSWER})
TIMEOUT_FAULTS = frozenset({StoreFault.SLOW_ANSWER, StoreFault.LATE, StoreFault.HANG})


@dataclass
class _Entry:
    call: Call
    trouble: StoreFault
    left: int | None


@dataclass(frozen=True)
class _Write:
    name: str
    content: bytes
    expected: Version | None


class ScriptedStore:
    """An in-memory `DocumentStore` whose requests fail as scripted with `inject_fault`."""

    def __init__(self, *, enforces_conditions: bool = True) -> None:
        self.documents = dict[str, bytes]()
        self.calls = list[Call]()  # oldest first
        self._script, self._late = list[_Entry](), list[_Write]()
        self._enforces_conditions = enforces_conditions

    def inject_fault(self, call: Call, trouble: StoreFault, left: int | None = 1) -> None:
        """Inject a fault into the next `left` reads or writes, or into all of them if `left` is None."""
        self._script.append(_Entry(call, trouble, left))

    def clear_faults(self) -> None:
        """Remove all injected faults. Writes that have already been delayed remain pending."""
        self._script.clear()

    def apply_late_writes(self) -> None:
        """Deliver the writes that a `LATE` fault delayed, and apply those whose version condition still
        holds.
        """
        arriving, self._late = self._late, []
        for write in arriving:
            if self._condition_holds(write):
                self.documents[write.name] = write.content

    async def get(self, name: str) -> tuple[bytes, Version] | None:
        """Return the document and its version, or None if the document does not exist."""
        trouble = self._start_request("read")
        await self._finish_request(trouble)
        content = self.documents.get(name)
        return None if content is None else (content, _version(content))

    async def put(self, name: str, content: bytes, expected: Version | None) -> Version:
        """Store the document if its current version is `expected`, and otherwise raise
        `VersionMismatchError`.
        """
        write, trouble = _Write(name, content, expected), self._start_request("write")
        await asyncio.sleep(0)  # Yield to the event loop so that concurrent writes can race.
        if trouble is StoreFault.LATE:
            self._late.append(write)
        if trouble is None or trouble in _APPLIED:
            if not self._condition_holds(write):
                raise VersionMismatchError
            self.documents[name] = content
        await self._finish_request(trouble)
        return _version(content)

    def location(self, name: str) -> str:
        """Return a description of the document's location for use in messages."""
        return f"the test's document {name}"

    def remedy(self, error: AwsError) -> str:
        """Return a placeholder remedy for `error`."""
        return f"mend the script: {error.code}"

    async def load(self) -> None:
        """Do nothing, because this store has no client to load."""

    def close(self) -> None:
        """Do nothing, because this store holds no resources."""

    def _condition_holds(self, write: _Write) -> bool:
        current = self.documents.get(write.name)
        version = None if current is None else _version(current)
        return version == write.expected or not self._enforces_conditions

    def _start_request(self, call: Call) -> StoreFault | None:
        self.calls.append(call)
        for entry in self._script:
            if entry.call == call and entry.left != 0:
                if entry.left is not None:
                    entry.left -= 1
                return entry.trouble
        return None

    async def _finish_request(self, trouble: StoreFault | None) -> None:
        if trouble in TIMEOUT_FAULTS:
            await asyncio.Event().wait()  # Block until the caller's timeout cancels the request.
        if trouble is not None:
            kind, code = _RAISED[trouble]
            raise AwsError(kind, "Scripted", code, text="as the script says")


class ScriptedArbiter(ConditionalArbiter):
    """The real arbiter implementation on a `ScriptedStore`. Several arbiters can share one store."""

    def __init__(self, store: ScriptedStore | None = None, *, timeout_s: float = CALL_TIMEOUT_S) -> None:
        self.store = store or ScriptedStore()
        super().__init__(self.store, timeout_s=timeout_s)


def _version(content: bytes) -> Version:
    return Version(hashlib.sha256(content).hexdigest())
