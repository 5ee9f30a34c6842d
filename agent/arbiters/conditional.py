"""An arbiter that is built on any document store with conditional writes (compare-and-swap).

Invariants:
- Each read or write ends within the timeout. Only the read after a slowly rejected write may exceed it.
- A slow request is not abandoned before the timeout. Additional reads run beside it, in case it was lost. A
  write is never sent twice.
- An unreadable record is never overwritten.
- A write without a response is treated as neither applied nor lost until a read shows its outcome.

Every record has a unique nonce, so a writer that reads back its own nonce knows that its write was applied.
Without the nonce, a node whose response was lost would see its own write as a conflict with another node.
"""

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

from agent.arbiters.cluster_identity import (
    ClusterFingerprint,
    Fingerprints,
    decode_fingerprints,
    encode_fingerprints,
)
from agent.arbiters.contract import (
    ArbiterRefusedError,
    ArbiterUnavailableError,
    ForeignClusterError,
    Record,
    Version,
    WriteConflictError,
)
from agent.arbiters.documents import (
    UnreadableRecordError,
    UnsupportedFormatError,
    decode,
    encode,
)
from agent.arbiters.hedging import hedge
from agent.arbiters.store import DocumentStore, VersionMismatchError
from agent.aws.errors import AwsError, AwsFault
from agent.aws.timeouts import GROWTH, TimeoutScale
from agent.core.ids import HierarchyId, NodeId
from recovery_kits.contract import Finding

WRITE_SHARE = 2 / 3  # The share of `timeout_s` after which a request is hedged with a read.
MAX_REQUESTS = 4  # Hedging sends at most this many requests within the timeout.
# The document for `kage check` and cluster fingerprints. Its name is not a valid hierarchy name.
PROBE_DOCUMENT = ".check"
NONEXISTENT_VERSION = Version("0" * 32)


class ConditionalArbiter:
    """The `Arbiter` implementation, which stores one cluster's records in a `DocumentStore`."""

    def __init__(self, store: DocumentStore, *, timeout_s: float, max_timeout_s: float = 0.0) -> None:
        """Create an arbiter that expects a response within `timeout_s`, and waits up to `max_timeout_s`."""
        self._store, self._timeout_s = store, max(timeout_s, max_timeout_s)
        self.cluster_id = ""
        # The versions of a destroyed cluster's records, which read as absent until they are replaced.
        self._abandoned: dict[HierarchyId, Version] = {}
        self._probe_timeout_s = 4 * timeout_s
        self._hedge_s = max(timeout_s * WRITE_SHARE, self._timeout_s / MAX_REQUESTS)
        # This scale delays the read-back while the store applies writes slowly but serves reads quickly.
        self._write_scale = TimeoutScale(self._timeout_s / timeout_s / WRITE_SHARE if max_timeout_s else 1.0)

    async def read(self, hierarchy: HierarchyId) -> tuple[Record, Version] | None:
        """Return the hierarchy's record and its version, or None if there is no record yet."""
        with _translate_errors(self._store):
            async with asyncio.timeout(self._timeout_s):
                return await self._hedged_read(hierarchy)

    async def write(self, hierarchy: HierarchyId, record: Record, expected: Version | None) -> Version:
        """Store `record` if the current version is `expected`, and return the new version.

        Raise `WriteConflictError` if the arbiter holds a different version.
        """
        assert record.register.hierarchy == hierarchy, record
        clock, factor = asyncio.get_running_loop().time, self._write_scale.factor
        started_s, hedge_s = clock(), self._hedge_s * factor
        deadline = started_s + self._timeout_s
        with _translate_errors(self._store):
            try:
                async with asyncio.timeout_at(deadline):
                    replaced = expected or self._abandoned.get(hierarchy)
                    put = self._store.put(hierarchy, encode(record, self.cluster_id), replaced)
                    result = await hedge(put, lambda: self._read_record(hierarchy), hedge_s)
            except VersionMismatchError:
                # A store that was slow to reject the write needs as long again for the read.
                write_error, deadline = "", max(deadline, clock() + GROWTH * (clock() - started_s))
            except TimeoutError as error:
                raise ArbiterUnavailableError(
                    f"the write to the arbiter timed out after {self._timeout_s:g} s; cannot read the "
                    "arbiter's record to check whether the write was applied"
                ) from error
            except AwsError as error:
                if not error.unanswered or error.kind is AwsFault.THROTTLED:
                    raise  # The write was definitely not applied.
                write_error = str(error)
            else:
                if isinstance(result, str):
                    self._write_scale.record_response((clock() - started_s) / self._hedge_s)
                    return result
                if (result[1] if result else None) == expected:
                    self._write_scale.record_timeout(factor)
                write_error = f"the write to the arbiter timed out after {hedge_s:g} s"
                return _write_outcome(result, record, expected, write_error)
            return await self._resolve_write(
                hierarchy, record, expected, write_error=write_error, deadline=deadline
            )

    async def validate(self) -> list[Finding]:
        """Test access and conditional writes on a separate probe document, and return any problems."""
        try:
            await self.warm_up()
            with _translate_errors(self._store):
                async with asyncio.timeout(self._probe_timeout_s):
                    return await self._probe()
        except ArbiterRefusedError as error:
            return [Finding(error.text, error.remedy)]
        except ArbiterUnavailableError as error:
            remedy = (
                "to find out why the arbiter is unreachable, check the network, the security "
                "groups, the VPC endpoint and the AWS Health Dashboard"
            )
            return [Finding(f"the arbiter is not responding: {error}", remedy, certain=False)]

    async def require_own(
        self, own: ClusterFingerprint, hierarchies: Collection[HierarchyId], nodes: Collection[NodeId]
    ) -> ClusterFingerprint | None:
        """Raise `ForeignClusterError` if another cluster than `own` holds the name or a hierarchy's record.

        `nodes` are the cluster's present and former nodes. Return the holder, if one is recorded.
        """
        fingerprints, _ = await self.read_fingerprints()
        holder, destroyed_ids = fingerprints.current_holder, fingerprints.destroyed_ids
        if holder is not None and not own.has_identity_of(holder):
            evidence = f"ID {holder.id or 'not set'}, nodes {holder}"
            raise ForeignClusterError(self._store.location(PROBE_DOCUMENT), evidence)
        for hierarchy in hierarchies:
            with _translate_errors(self._store):
                async with asyncio.timeout(self._timeout_s):
                    stored = await self._read_any_record(hierarchy)
            if stored is None:
                continue
            (record, writer_id, _), location = stored, self._store.location(hierarchy)
            if writer_id:
                if writer_id != own.id and writer_id not in destroyed_ids:
                    raise ForeignClusterError(location, f"ID {writer_id}")
            elif "" in destroyed_ids:  # Every read accepts a record without an ID, so it would be inherited.
                raise ForeignClusterError(location, "destroyed, ID not set")
            elif (node := record.register.owner or record.register.previous) and node not in nodes:
                raise ForeignClusterError(location, f"node {node}")
        return holder

    async def read_fingerprints(self) -> tuple[Fingerprints, Version | None]:
        """Return the fingerprints that clusters with this name have stored in the arbiter, and their
        version.
        """
        with _translate_errors(self._store):
            async with asyncio.timeout(self._timeout_s):
                content, version = await self._read_probe_document() or (b"", None)
                return decode_fingerprints(content), version

    async def write_fingerprints(self, fingerprints: Fingerprints, expected: Version | None) -> None:
        """Store the cluster fingerprints if their current version is `expected`. Otherwise, do nothing."""
        with _translate_errors(self._store), suppress(VersionMismatchError):
            async with asyncio.timeout(self._timeout_s):
                await self._store.put(PROBE_DOCUMENT, encode_fingerprints(fingerprints), expected)

    async def warm_up(self) -> None:
        """Load the store's client ahead of the first time-critical call. Raise `ArbiterError` on failure."""
        with _translate_errors(self._store):
            await self._store.load()

    def close(self) -> None:
        """Release the store's threads and connections."""
        self._store.close()

    async def _resolve_write(
        self,
        hierarchy: HierarchyId,
        record: Record,
        expected: Version | None,
        *,
        write_error: str,
        deadline: float,
    ) -> Version:
        """Read the record back to determine the outcome of a write, and return its version if it was applied.

        `write_error` describes why the write got no response, and is empty if its condition failed. Raise
        `WriteConflictError` if another node has written, or `ArbiterUnavailableError` if the outcome is still
        unknown.
        """
        try:
            async with asyncio.timeout_at(deadline):
                current = await self._hedged_read(hierarchy)
        except (AwsError, TimeoutError) as error:
            cause, read_error = (
                write_error or "another node wrote first",
                str(error) or "the request timed out",
            )
            raise ArbiterUnavailableError(
                f"{cause}; cannot read the arbiter's record to check whether "
                f"the write was applied: {read_error}"
            ) from error
        return _write_outcome(current, record, expected, write_error)

    async def _hedged_read(self, hierarchy: HierarchyId) -> tuple[Record, Version] | None:
        return await hedge(self._read_record(hierarchy), lambda: self._read_record(hierarchy), self._hedge_s)

    async def _read_record(self, hierarchy: HierarchyId) -> tuple[Record, Version] | None:
        stored = await self._read_any_record(hierarchy)
        self._abandoned.pop(hierarchy, None)
        if stored is None:
            return None
        record, writer_id, version = stored
        if not writer_id or self.cluster_id in {"", writer_id}:
            return record, version
        if writer_id not in (await self.read_fingerprints())[0].destroyed_ids:
            raise ForeignClusterError(self._store.location(hierarchy), f"ID {writer_id}")
        self._abandoned[hierarchy] = version
        return None

    async def _read_any_record(self, hierarchy: HierarchyId) -> tuple[Record, str, Version] | None:
        try:
            stored = await self._store.get(hierarchy)
            return stored and (*decode(stored[0], hierarchy), stored[1])
        except UnreadableRecordError as error:
            delete = (
                "delete the arbiter's record while the nodes can reach "
                "each other; the record will be recreated"
            )
            remedy = f"find out what wrote the arbiter's unreadable record, then {delete}"
            if isinstance(error, UnsupportedFormatError):
                remedy = (
                    "install the version that wrote the record (`kage node "
                    "list` shows each node's version), or "
                    f"{delete}"
                )
            raise ArbiterRefusedError(
                f"cannot use {self._store.location(hierarchy)}: {error}", remedy
            ) from error

    async def _read_probe_document(self) -> tuple[bytes, Version] | None:
        """Return the probe document, which holds the cluster fingerprints, and its version, or None if
        absent.
        """
        try:
            return await self._store.get(PROBE_DOCUMENT)
        except UnreadableRecordError as error:
            text = f"cannot use {self._store.location(PROBE_DOCUMENT)}: {error}"
            raise ArbiterRefusedError(
                text,
                "delete the unreadable document from the arbiter's store; the document will be recreated",
            ) from error

    async def _probe(self) -> list[Finding]:
        content = encode_fingerprints(Fingerprints())
        if await self._read_probe_document() is None:
            # A concurrent check on another node may create the document first.
            await self._is_write_rejected(content, None)
        if not await self._is_write_rejected(content, None) or not await self._is_write_rejected(
            content, NONEXISTENT_VERSION
        ):
            problem = (
                "the arbiter's store does not enforce conditional writes: it overwrote "
                f"{self._store.location(PROBE_DOCUMENT)} "
                "although the write condition was not met"
            )
            return [
                Finding(problem, "use Amazon DynamoDB or S3, because this store ignores write conditions")
            ]
        return []

    async def _is_write_rejected(self, content: bytes, expected: Version | None) -> bool:
        """Attempt a conditional write of the probe document, and return whether the store rejected it."""
        try:
            await self._store.put(PROBE_DOCUMENT, content, expected)
        except VersionMismatchError:
            return True
        return False


def _write_outcome(
    current: tuple[Record, Version] | None, record: Record, expected: Version | None, write_error: str
) -> Version:
    """Return the version of `record` if the read-back `current` shows it. Otherwise, raise an error."""
    found, version = current or (None, None)
    if found and version and found.nonce == record.nonce:
        return version
    if write_error and version == expected:
        raise ArbiterUnavailableError(
            f"{write_error}; the write has not been applied, but may still be applied later"
        )
    raise WriteConflictError(found, version)


@contextmanager
def _translate_errors(store: DocumentStore) -> Iterator[None]:
    """Convert timeouts and AWS errors to `ArbiterUnavailableError` or `ArbiterRefusedError`."""
    try:
        yield
    except TimeoutError as error:
        raise ArbiterUnavailableError("the request to the arbiter timed out") from error
    except AwsError as error:
        if error.unanswered:
            raise ArbiterUnavailableError(str(error)) from error
        raise ArbiterRefusedError(
            f"{error.operation}: {error.code}: {error.text}", store.remedy(error)
        ) from error
