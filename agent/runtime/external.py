"""Execution of the core's requests to external systems: arbiter votes, fencing and isolation probes.

Invariants:
- Each request produces exactly one result event, within a timeout.
- This module never retries a request, because the core decides whether to retry.
- Requests run as background tasks, so the caller never waits for a result.
"""

import asyncio
import logging
import secrets
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from agent.api.reports import aws_access
from agent.arbiters.contract import (
    Arbiter,
    ArbiterRefusedError,
    ArbiterUnavailableError,
    Record,
    Version,
    WriteConflictError,
)
from agent.aws import AwsSession
from agent.aws.access_log import AccessLog
from agent.aws.errors import AwsError
from agent.aws.resolver import REFRESH_INTERVAL_S, RESOLVER
from agent.config.model import Config
from agent.config.schema.fencing import Ec2Level
from agent.config.toml.host_port import HostPort
from agent.core.authority.arbiter_vote import ROUNDS_PER_LEASE
from agent.core.authority.joint_arbiter import VersionedRecord, merge_records, split_version
from agent.core.effects import AskArbiter
from agent.core.enums import ArbiterOutcome
from agent.core.events import ArbiterAnswered, Event, FencingEnded, OutsideProbed
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import ArbiterRecord
from agent.fencing.factory import open_levels
from agent.fencing.levels import NotFencedError
from agent.runtime.pacing import Pacer
from agent.runtime.platform import REAL_PLATFORM, Platform
from agent.system.processes.realtime import raise_thread_priority

PROBE_TIMEOUT_S = 2.0

_log = logging.getLogger(__name__)


class ExternalRequests:
    """Runs the core's arbiter, fencing and probe requests in the background, and feeds back their results.

    Construct it in the event loop's thread.
    """

    def __init__(
        self,
        me: NodeId,
        config: Config,
        clock_ms: Callable[[], Instant],
        feed: Callable[[Event], None],
        *,
        platform: Platform = REAL_PLATFORM,
    ) -> None:
        self._me, self._config, self._clock_ms, self._feed = me, config, clock_ms, feed
        self._arbiters = _open_arbiters(platform, config, config.cluster.heartbeat.dead_after_ms)
        # The holder of an extended lease has time for slow responses, so it uses clients with a longer
        # timeout. With the normal timeout, it could never renew the lease at a slow arbiter.
        self._extended_lease_arbiters = _open_arbiters(platform, config, config.cluster.alone_ms)
        self._set_cluster_id()
        self._extended_leases = set[HierarchyId]()
        # Writes renew leases, so they never queue behind reads.
        hold_s = config.cluster.heartbeat.dead_after_ms / 1_000 / ROUNDS_PER_LEASE
        self._reads, self.writes = Pacer(hold_s), Pacer(hold_s)
        self._aws = AwsSession(  # A separate session keeps fencing from waiting for kits.
            config.aws.region,
            connect_timeout_ms=config.aws.connect_timeout_ms,
            read_timeout_ms=config.aws.read_timeout_ms,
            lease_ms=config.cluster.heartbeat.dead_after_ms,
        )
        self.access_log = self._aws.access_log  # It also has the failures of the arbiter's sessions.
        self._levels = open_levels(config.fencing_levels, me, self._aws.ec2)
        self.warmed_up = asyncio.Event()  # Arbiter requests wait until `warm_up` sets this.
        self._tasks = set[asyncio.Task[None]]()
        self._refresh_timer: asyncio.TimerHandle | None = None

    @property
    def arbiter(self) -> Arbiter | None:
        """Return the configured arbiter (the new one during a migration), or None if there is none."""
        return self._arbiters[-1] if self._arbiters else None

    async def warm_up(self) -> None:
        """Initialize the AWS clients and resolve host names, so that no request has to wait for them."""
        self._refresh_probe_addresses()
        try:
            for arbiter in self._arbiters:
                await arbiter.warm_up()
        except (ArbiterUnavailableError, ArbiterRefusedError, AwsError) as error:
            _log.warning("The arbiter is not available yet: %s", error)
        finally:
            self.warmed_up.set()
        if any(isinstance(level, Ec2Level) for level in self._config.fencing_levels):
            try:
                await self._aws.warm_up()
            except AwsError as error:
                _log.warning("Cannot initialize the AWS client for fencing yet: %s", error)

    def update_config(self, config: Config) -> None:
        """Use the ID and the isolation check of a reloaded configuration. Other settings need a restart."""
        self._config = config
        self._set_cluster_id()
        self._refresh_probe_addresses()

    def call_arbiter(self, request: AskArbiter) -> None:
        """Start an arbiter read or write. The core receives the result as an `ArbiterAnswered` event."""
        is_long = request.write is not None and request.write.long
        arbiters = (
            self._extended_lease_arbiters
            if is_long and request.hierarchy in self._extended_leases
            else self._arbiters
        )
        assert arbiters, request
        self._start_task(self._call_arbiters(arbiters, request), f"arbiter {request.request}")

    def probe(self) -> None:
        """Start to probe the isolation check addresses. The core receives an `OutsideProbed` event."""
        self._start_task(self._probe(self._config.isolation_check), "isolation check")

    def fence(self, node: NodeId) -> None:
        """Start to fence `node`. The core receives the result as a `FencingEnded` event."""
        self._start_task(self._fence(node), f"fence {node}")

    async def close(self) -> None:
        """Cancel all running requests, and release the threads and connections of the clients."""
        for task in (*self._tasks, self._refresh_timer):
            if task is not None:
                task.cancel()
        for arbiter in (*self._arbiters, *self._extended_lease_arbiters):
            arbiter.close()
        self._aws.close()

    def _set_cluster_id(self) -> None:
        for arbiter in (*self._arbiters, *self._extended_lease_arbiters):
            arbiter.cluster_id = self._config.cluster_id

    def _refresh_probe_addresses(self) -> None:
        """Resolve the host names of the isolation check in the background, now and periodically."""
        if self._refresh_timer is not None:
            self._refresh_timer.cancel()
        for address in self._config.isolation_check:
            RESOLVER.refresh(address.host, 0.0)
        if self._config.isolation_check:
            loop = asyncio.get_running_loop()
            self._refresh_timer = loop.call_later(REFRESH_INTERVAL_S, self._refresh_probe_addresses)

    def _start_task(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # This is a bug in the agent. The event loop's exception handler logs it.

    async def _call_arbiters(self, arbiters: Sequence[Arbiter], request: AskArbiter) -> None:
        await self.warmed_up.wait()
        try:
            async with (self._reads if request.write is None else self.writes).slot():
                outcome, record, version, reason = await _request_all(
                    arbiters, request, self._me, self.access_log
                )
        except Exception as error:  # noqa: BLE001 (the core needs a result before it can retry)
            _log.exception("A request to the arbiter failed unexpectedly.")
            outcome, record, version = ArbiterOutcome.UNANSWERED, None, None
            reason = f"{type(error).__name__}: {error}"
        if outcome in {ArbiterOutcome.OK, ArbiterOutcome.CONFLICT}:
            holds = record is not None and record.long and record.candidate == self._me
            (self._extended_leases.add if holds else self._extended_leases.discard)(request.hierarchy)
        self._feed(
            ArbiterAnswered(
                self._clock_ms(), request.request, outcome, record=record, version=version, why=reason
            )
        )

    async def _probe(self, addresses: tuple[HostPort, ...]) -> None:
        results = await asyncio.gather(*(is_reachable(address) for address in addresses))
        self._feed(OutsideProbed(self._clock_ms(), sum(results), len(results)))

    async def _fence(self, node: NodeId) -> None:
        output = ""
        try:
            fenced, text = True, str(await self._levels.fence(node))
        except NotFencedError as error:
            fenced, text, output = False, str(error), error.output
        except Exception as error:  # noqa: BLE001 (the core needs a result before it can retry)
            _log.exception("Fencing %s failed unexpectedly.", node)
            fenced, text = False, f"could not fence {node}: {type(error).__name__}: {error}"
        self._feed(FencingEnded(self._clock_ms(), node, fenced, text, output))


async def is_reachable(address: HostPort) -> bool:
    """Return whether a TCP connection to `address` succeeds within `PROBE_TIMEOUT_S`.

    The cached addresses of a host name are tried in parallel, because some may be in a failed zone.
    """
    attempts = list[asyncio.Task[bool]]()
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            hosts = await RESOLVER.await_addresses(address.host)
            attempts += [asyncio.create_task(_accepts_connection(host, address.port)) for host in hosts]
            for attempt in asyncio.as_completed(attempts):
                if await attempt:
                    return True
    except OSError:  # This includes TimeoutError.
        return False
    finally:
        for task in attempts:
            task.cancel()
    return False


async def _accepts_connection(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.transport.abort()
    return True


class _ArbiterResult(NamedTuple):
    """The result of an arbiter request, in the core's types."""

    outcome: ArbiterOutcome
    record: ArbiterRecord | None = None
    version: str | None = None
    reason: str = ""


async def _request_all(
    arbiters: Sequence[Arbiter], request: AskArbiter, me: NodeId, log: AccessLog
) -> _ArbiterResult:
    """Send a request to each arbiter in turn, and merge the results as if there were a single arbiter.

    There are two arbiters during an arbiter migration. After a compare-and-swap conflict at one, the
    remaining arbiters are only read. If any arbiter fails, its failure is the result.
    """
    records, conflict = list[VersionedRecord](), _ArbiterResult(ArbiterOutcome.OK)
    for arbiter, expected in zip(arbiters, split_version(request.expected, len(arbiters)), strict=True):
        write = request.write if conflict.outcome is ArbiterOutcome.OK else None
        result = await _request_one(arbiter, replace(request, write=write, expected=expected), log)
        if result.outcome in {ArbiterOutcome.UNANSWERED, ArbiterOutcome.REFUSED}:
            return result
        if result.outcome is ArbiterOutcome.CONFLICT:
            conflict = result
        records.append((result.record, result.version))
    log.record(aws_access.ARBITER, None)
    return _ArbiterResult(conflict.outcome, *merge_records(records, me), conflict.reason)


async def _request_one(arbiter: Arbiter, request: AskArbiter, log: AccessLog) -> _ArbiterResult:
    """Perform a read or a compare-and-swap write at one arbiter, and convert its errors into outcomes."""
    try:
        if request.write is None:
            stored = await arbiter.read(request.hierarchy)
            return _ArbiterResult(
                ArbiterOutcome.OK, *((_core_record(stored[0]), stored[1]) if stored else (None, None))
            )
        record = Record(
            register=request.write.register,
            voted_for=request.write.candidate,
            term=request.write.term,
            nonce=secrets.token_hex(8),
            runs_ms=request.write.runs_ms,
            long=request.write.long,
            maintenance=request.write.maintenance,
            voter_list=request.write.voter_list,
        )
        expected = Version(request.expected) if request.expected is not None else None
        version = await arbiter.write(request.hierarchy, record, expected)
        return _ArbiterResult(ArbiterOutcome.OK, _core_record(record), version)
    except WriteConflictError as conflict:
        current = None if conflict.record is None else _core_record(conflict.record)
        return _ArbiterResult(ArbiterOutcome.CONFLICT, current, conflict.version, str(conflict))
    except ArbiterUnavailableError as error:
        log.record(aws_access.ARBITER, error.__cause__)
        return _ArbiterResult(ArbiterOutcome.UNANSWERED, reason=str(error))
    except ArbiterRefusedError as error:
        log.record(aws_access.ARBITER, error.__cause__)
        return _ArbiterResult(ArbiterOutcome.REFUSED, reason=str(error))


def _core_record(record: Record) -> ArbiterRecord:
    return ArbiterRecord(
        register=record.register,
        term=record.term,
        candidate=record.voted_for,
        runs_ms=record.runs_ms,
        long=record.long,
        maintenance=record.maintenance,
        voter_list=record.voter_list,
    )


def _open_arbiters(platform: Platform, config: Config, lease_ms: int) -> tuple[Arbiter, ...]:
    """Open a client for each configured arbiter, with timeouts derived from the lease duration `lease_ms`.

    The arbiters are called in sequence, so the duration is divided among them. The holder of an extended
    lease has time to connect, so its clients keep no idle connection.
    """
    return tuple(
        platform.open_arbiter(
            parameters,
            config.cluster.name,
            region=config.aws.region,
            dead_after_ms=lease_ms // len(config.arbiters),
            thread_setup=raise_thread_priority,
            connect_timeout_ms=config.aws.connect_timeout_ms,
            keep_connected=lease_ms <= config.cluster.heartbeat.dead_after_ms,
        )
        for parameters in config.arbiters
    )
