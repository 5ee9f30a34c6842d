"""An asyncio interface to AWS with bounded time, threads and memory.

An agent uses one session for all of its kits, and separate sessions for purposes such as the arbiter.

Invariants:
- No call keeps its caller waiting beyond its timeout, even if the worker thread hangs (on a response
  that arrives very slowly, for example). A hung thread holds its slot until it finishes.
- The timeouts of a service grow after one has expired (see `agent.aws.timeouts`).
- At most `threads` calls are in flight. A caller that gets no free slot before its timeout receives an error.
- Each client is created once. Concurrent callers wait for the same worker thread to create it.
- The session does not retry failed calls, except for one throttled page of a list, because only the caller
  knows whether it is still allowed to act.
- A mutating call to a service that reflects the ownership of a hierarchy requires an `Authority`. The worker
  thread checks it again before sending, because the caller may have timed out long ago and another node may
  have taken over.
"""

import asyncio
import math
import re
import threading
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from agent.aws.access_log import AccessLog
from agent.aws.errors import AwsError, AwsFault
from agent.aws.metadata import OPERATION, Machine, local_mac_addresses, read_machine
from agent.aws.pagination import fetch_all_pages
from agent.aws.rate_limit import CHANGES, READS, ROUTE53, Rate, TokenBucket
from agent.aws.refresh import SessionRefresher
from agent.aws.timeouts import (
    CALL_TIMEOUTS,
    GRACE_S,
    Timeouts,
    TimeoutScale,
    budget_per_call_s,
    time_budget,
    using,
)
from agent.system.blocking import shielded
from agent.system.threads import ThreadPool, ThreadStartError
from recovery_kits.contract import Authority, Service

if TYPE_CHECKING:
    from agent.aws.client import Client
    from agent.aws.credentials import CachedCredentials
    from agent.aws.setup import CallLimits

ClientKey = tuple[Service, str | None]  # a service and the ARN of the assumed role, if any
# The services whose objects, such as routes and DNS records, point at the owner of a hierarchy.
SERVICES_REQUIRING_AUTHORITY = frozenset({"ec2", "route53", "elbv2"})
THREADS = 16  # Also the connection pool size, so this many route tables can be changed concurrently.
MAX_RATE_LIMIT_WAIT_S = 2.0  # the longest that a call waits for the client-side rate limiter
MIN_GROWTH_LIMIT = 4.0  # Timeouts can grow by at least this factor, however short the lease is.
BACKGROUND_BUDGET_S = 300.0  # the time budget for preloading and renewals, which delay no call
RENEW_TIMEOUT_S = 10.0  # for a background refresh of credentials, which delays no call
LOAD_TIMEOUT_S = 20.0  # Loading botocore takes 0.5 s on an idle host.
METADATA_TIMEOUT_S = 1.0  # the minimum for each IMDS request, which the physical host serves locally
METADATA_TOTAL_TIMEOUT_S = 3.0  # for all IMDS requests that read the instance identity
MAX_IMDS_LAG_S = 60.0  # IMDS has been seen to list a new interface up to 30 s later than the kernel.
# The characters that STS rejects in a role session name, and the maximum length of that name.
INVALID_SESSION_NAME_CHARS, MAX_SESSION_NAME_LENGTH = re.compile(r"[^A-Za-z0-9_+=,.@-]"), 64
READ_ONLY_PREFIXES = ("describe_", "get_", "list_", "search_")  # name prefixes of read-only operations
_omitted_dry_runs: ContextVar[set[str] | None] = ContextVar("omitted_dry_runs", default=None)


@contextmanager
def omitting_dry_runs(*, enabled: bool) -> Iterator[set[str]]:
    """Send no dry run from the `with` block and its tasks, and yield the set of the omitted operations.

    An omitted dry run appears to succeed, so the caller must treat those permissions as unproved.
    """
    operations = set[str]()
    with using(_omitted_dry_runs, operations if enabled else None):
        yield operations


class AwsSession:
    """An asyncio AWS session that implements `recovery_kits.contract.Aws` by running botocore in worker
    threads.

    Create it in the event loop's thread, and call `close` when it is no longer needed.
    """

    def __init__(
        self,
        region: str | None = None,
        *,
        connect_timeout_ms: int = 1_000,
        read_timeout_ms: int = 2_000,
        name: str = "kagemusha",
        reads: Rate = READS,
        changes: Rate = CHANGES,
        route53: Rate = ROUTE53,
        precede: Callable[[], None] | None = None,
        lease_ms: int = 0,
        keep_connected: bool = False,
        threads: int = THREADS,
    ) -> None:
        """Create a session for `region`, or for this instance's region if that is None.

        `name`, such as "demo.db-01", is the role session name that CloudTrail shows when this node assumes a
        role.

        `reads` and `changes` limit the rate of calls to EC2 and, separately, to Elastic Load Balancing.
        `route53` limits the rate of calls to Route 53. These services are rate-limited because the whole
        account shares their quotas. Other services are not: an arbiter's table belongs to the cluster, and a
        vote must not be delayed.

        If `precede` is given, API calls run in a dedicated thread pool whose threads call `precede` when they
        start, for example to raise their priority. Clients, credentials and metadata still load in the
        ordinary pool.

        The read timeout can grow to `lease_ms`, and at least to four times its configured value. With
        `keep_connected`, each client reopens its connection when the endpoint closes it.

        `threads` limits the concurrent calls. Threads and connections are created only as calls need them.
        """
        self._name = INVALID_SESSION_NAME_CHARS.sub("-", name)[:MAX_SESSION_NAME_LENGTH]
        self._buckets = {
            ("ec2", True): TokenBucket(reads),
            ("ec2", False): TokenBucket(changes),
            ("elbv2", True): TokenBucket(reads),
            ("elbv2", False): TokenBucket(changes),
        }
        self._buckets["route53", True] = self._buckets["route53", False] = TokenBucket(route53)
        self._region = region  # None selects this instance's region.
        self._connect_s, self._read_s = connect_timeout_ms / 1_000, read_timeout_ms / 1_000
        max_factor = max(lease_ms / read_timeout_ms, MIN_GROWTH_LIMIT)
        self._scales = defaultdict[str, TimeoutScale](lambda: TimeoutScale(max_factor))  # by API
        self._keep_connected, self._max_calls = keep_connected, threads
        self._threads = self._call_threads = ThreadPool(threads, "aws")
        if precede is not None:
            self._call_threads = ThreadPool(threads, "aws-first", precede)
        self._slots = asyncio.Semaphore(threads)
        self._in_flight: set[asyncio.Future[Any]] = set()
        self._identity_lock = asyncio.Lock()
        self._clients: dict[ClientKey, Client] = {}
        # Clients that are being created. An entry stays until its thread finishes, even if no caller waits.
        self._pending_clients: dict[ClientKey, asyncio.Future[Client]] = {}
        # Credentials by role ARN. The key None holds the node's own credentials.
        self._credentials_by_role: dict[str | None, CachedCredentials] = {}
        self._credentials_lock = threading.Lock()  # Worker threads add entries to `_credentials_by_role`.
        self._machine: Machine | None = None
        self._macs = frozenset[str]()  # the host's MAC addresses when `_machine` was read
        # The monotonic time at which each MAC address was first seen, or -inf for those of the first read.
        self._first_seen_s: dict[str, float] = {}
        self._refresh_task: asyncio.Task[None] | None = None
        self.access_log = AccessLog()

    @property
    def under_way(self) -> int:
        """Return the number of calls running in worker threads, including those whose callers have timed
        out.
        """
        return len(self._in_flight)

    @property
    def cached_identity(self) -> Machine | None:
        """Return the instance identity if it has been read, without contacting IMDS."""
        return self._machine

    @property
    def endpoint(self) -> str | None:
        """Return the EC2 endpoint URL, or None if the EC2 client has not been created yet."""
        client = self._clients.get(("ec2", None))
        return client.endpoint if client else None

    async def warm_up(self, services: Iterable[Service] = ("ec2",)) -> None:
        """Preload the clients of `services` and the instance identity, so that the first real call is fast.

        Also start to resolve the endpoints, without waiting for the result. Raise AwsError if the instance
        identity or the credentials are unavailable. Later calls then try to load them again.
        """
        with time_budget(BACKGROUND_BUDGET_S):
            for service in services:
                (await self.load(service)).transport.resolve_endpoint()
            await self.identity()

    async def ec2(
        self,
        operation: str,
        *,
        authority: Authority | None = None,
        role: str | None = None,
        **parameters: Any,
    ) -> dict[str, Any]:
        """Call an EC2 operation, such as "replace_route", without retrying. Raise AwsError on failure.

        `recovery_kits.contract.Ec2` describes the arguments.
        """
        return await self.call("ec2", operation, authority=authority, role=role, **parameters)

    async def call(
        self,
        service: Service,
        operation: str,
        *,
        authority: Authority | None = None,
        role: str | None = None,
        **parameters: Any,
    ) -> dict[str, Any]:
        """Call an operation of an AWS service, such as "put_item", without retrying. Raise AwsError on
        failure.

        `recovery_kits.contract.Aws` describes the arguments. A streamed "Body" is returned as bytes (see
        `Client.call`). The pages of an EC2 list are merged into one response (see `agent.aws.pagination`).
        """
        read_only = operation.startswith(READ_ONLY_PREFIXES)
        if service in SERVICES_REQUIRING_AUTHORITY and authority is None and not read_only:
            raise TypeError(f"{operation} is a mutating operation and requires the `authority` argument")
        if parameters.get("DryRun") and (omitted := _omitted_dry_runs.get()) is not None:
            omitted.add(operation.title().replace("_", ""))
            raise AwsError(AwsFault.REFUSED, operation, "DryRunOperation", text="the dry run was omitted")

        async def send(parameters: Mapping[str, Any]) -> dict[str, Any]:
            if service in SERVICES_REQUIRING_AUTHORITY:
                await self._wait_for_rate_limit(service, operation, read_only=read_only)
            client = await self.load(service, role)
            call = partial(client.call, operation, parameters, authority)
            return await self._with_timeouts(
                service,
                self._timeouts(),
                lambda timeouts: self._in_thread(
                    operation,
                    timeouts.total_s,
                    partial(_run_with, timeouts, call),
                    role=role,
                    pool=self._call_threads,
                ),
            )

        with self.access_log.watching(f"{service}:{operation}"):
            if service == "ec2" and read_only:
                return await fetch_all_pages(
                    (await self.load(service, role)).parameter_names(operation), parameters, send
                )
            return await send(parameters)

    async def load(self, service: Service, role: str | None = None) -> Client:
        """Return the client for `service`, creating it and assuming `role` on first use. Raise AwsError on
        failure.
        """
        self._start_refresher()
        region = await self.region()
        key = (service, role)
        if client := self._clients.get(key):
            return client
        if key not in self._pending_clients:
            creation = asyncio.ensure_future(
                self._with_credentials("load", None, lambda: self._load(key, region))
            )
            creation.add_done_callback(lambda future: self._on_client_created(key, future))
            self._pending_clients[key] = creation
        try:
            async with asyncio.timeout(LOAD_TIMEOUT_S):
                return await shielded(self._pending_clients[key])
        except TimeoutError as error:
            text = f"the AWS client did not load within {LOAD_TIMEOUT_S:g} s"
            raise AwsError(AwsFault.NETWORK, "load", "TimedOut", text=text, role=role) from error

    async def region(self) -> str:
        """Return the session's region. Raise AwsError if it must be read from IMDS, and that fails."""
        return self._region or (await self.identity()).region

    async def identity(self) -> Machine:
        """Return the cached instance identity, reading it from IMDS on first use. Raise AwsError if that
        fails.
        """
        async with self._identity_lock:
            return self._machine or await self._read_machine()

    async def refresh_identity(self) -> Machine:
        """Reread the instance identity from IMDS, for example after a network interface was attached or
        detached.

        If IMDS is unavailable, raise AwsError and keep the cached identity.
        """
        async with self._identity_lock:
            return await self._read_machine()

    def close(self) -> None:
        """Release the session's threads and connections, without waiting for threads that are hung."""
        for task in (*self._in_flight, *self._pending_clients.values(), self._refresh_task):
            if task is not None:
                task.cancel()
        for pool in {self._threads, self._call_threads}:
            pool.shutdown(wait=False, cancel_futures=True)
        for client in self._clients.values():
            client.close()
        for credentials in self._credentials_by_role.values():
            credentials.close()

    async def _wait_for_rate_limit(self, service: Service, operation: str, *, read_only: bool) -> None:
        bucket = self._buckets[service, read_only]
        wait_s = bucket.take(MAX_RATE_LIMIT_WAIT_S)
        if wait_s is None:
            category = "read" if read_only else "write"
            text = (
                f"the request was not sent because it exceeds this agent's rate limit of "
                f"{bucket.rate.per_s:g} {service} {category} requests per second"
            )
            raise AwsError(AwsFault.THROTTLED, operation, "OwnLimit", text=text)
        if wait_s > 0:
            await asyncio.sleep(wait_s)

    async def _read_machine(self) -> Machine:
        macs = local_mac_addresses()
        now_s = time.monotonic()
        first_seen_s = now_s if self._first_seen_s else -math.inf
        self._first_seen_s = {mac: self._first_seen_s.get(mac, first_seen_s) for mac in macs}
        new = frozenset(mac for mac, at_s in self._first_seen_s.items() if now_s - at_s < MAX_IMDS_LAG_S)
        minimum = Timeouts(METADATA_TIMEOUT_S, METADATA_TIMEOUT_S, METADATA_TOTAL_TIMEOUT_S)
        machine = await self._with_timeouts(
            OPERATION,
            minimum.scaled(self._read_s / METADATA_TIMEOUT_S),
            lambda timeouts: self._in_thread(
                OPERATION, timeouts.total_s, lambda: read_machine(timeouts.read_s)
            ),
        )
        self._macs, self._machine = macs, replace(machine, new=new)
        return self._machine

    def _start_refresher(self) -> None:
        """Start the background refresh task unless it is already running. `close` cancels it."""
        if self._refresh_task is None:
            refresher = SessionRefresher(
                self._renewals, self._links_changed, self.refresh_identity, self._refresh_addresses
            )
            self._refresh_task = asyncio.create_task(refresher.run(), name="aws upkeep")

    def _refresh_addresses(self) -> None:
        # Copy the values, because worker threads add entries.
        for client in list(self._clients.values()):
            client.transport.refresh_addresses()
        for credentials in list(self._credentials_by_role.values()):
            credentials.refresh_addresses()

    def _renewals(self) -> dict[str, Callable[[], Awaitable[object]]]:
        async def renew(credentials: CachedCredentials) -> None:
            with time_budget(BACKGROUND_BUDGET_S):
                await self._with_credentials(
                    "credentials", RENEW_TIMEOUT_S, credentials.renew, credentials.role
                )

        cached = list(
            self._credentials_by_role.values()
        )  # Copy the values, because worker threads add entries.
        return {entry.role or "this node": partial(renew, entry) for entry in cached if entry.needs_refresh}

    def _links_changed(self) -> bool:
        try:
            return self._machine is not None and local_mac_addresses() != self._macs
        except AwsError:
            return False  # The next poll checks again.

    def _load(self, key: ClientKey, region: str) -> Client:
        """Create a client and cache it, so that it is reused even if the original caller has timed out.

        This method blocks and runs in a worker thread.
        """
        from agent.aws.client import Client  # noqa: PLC0415 (takes 0.2 s, so not on the event loop)
        from agent.aws.setup import CallLimits  # noqa: PLC0415

        service, role = key
        limits = CallLimits(
            connect_timeout_s=self._connect_s, read_timeout_s=self._read_s, connections=self._max_calls
        )
        client = Client(service, region, self._credentials(role, region, limits), limits)
        if self._keep_connected:
            client.transport.keep_warm()
        return self._clients.setdefault(key, client)

    def _credentials(self, role: str | None, region: str, limits: CallLimits) -> CachedCredentials:
        from agent.aws.credentials import AssumedRoleCredentials, node_credentials  # noqa: PLC0415

        with self._credentials_lock:
            if None not in self._credentials_by_role:
                self._credentials_by_role[None] = node_credentials()
            if role is not None and role not in self._credentials_by_role:
                self._credentials_by_role[role] = AssumedRoleCredentials(
                    self._credentials_by_role[None], role, self._name, region=region, limits=limits
                )
            return self._credentials_by_role[role]

    def _on_client_created(self, key: ClientKey, future: asyncio.Future[Client]) -> None:
        del self._pending_clients[key]
        if not future.cancelled():
            future.exception()  # Mark the exception as retrieved, in case every caller has timed out.

    def _timeouts(self) -> Timeouts:
        return Timeouts(self._connect_s, self._read_s, self._connect_s + self._read_s + GRACE_S)

    async def _with_timeouts[T](
        self, api: str, base: Timeouts, call: Callable[[Timeouts], Awaitable[T]]
    ) -> T:
        """Await `call` with the current timeouts of `api`, and adapt them to the time that it takes."""
        scale, max_s = self._scales[api], budget_per_call_s()
        factor, started_s = scale.factor, time.monotonic()
        timeouts = base.scaled(factor, max_s)
        try:
            result = await call(timeouts)
        except AwsError as error:
            elapsed_s = time.monotonic() - started_s
            if error.kind is not AwsFault.NETWORK:
                scale.record_response(elapsed_s / base.read_s)
            elif max_s and elapsed_s >= min(timeouts.connect_s, timeouts.read_s):
                scale.record_timeout(factor)
            raise
        scale.record_response((time.monotonic() - started_s) / base.read_s)
        return result

    async def _with_credentials[T](
        self, operation: str, timeout_s: float | None, work: Callable[[], T], role: str | None = None
    ) -> T:
        """Run `work`, which may request credentials from IMDS or STS, in a worker thread."""
        return await self._with_timeouts(
            "credentials",
            self._timeouts(),
            lambda timeouts: self._in_thread(
                operation,
                timeout_s and max(timeout_s, timeouts.total_s),
                partial(_run_with, timeouts, work),
                role=role,
            ),
        )

    async def _in_thread[T](
        self,
        operation: str,
        timeout_s: float | None,
        work: Callable[[], T],
        *,
        role: str | None = None,
        pool: ThreadPool | None = None,
    ) -> T:
        """Run `work` in a worker thread, and raise AwsError if it has not finished within `timeout_s`.

        Pass None as the timeout only if the caller enforces its own.
        """
        sent = False
        try:
            async with asyncio.timeout(timeout_s):
                await self._slots.acquire()
                call = asyncio.wrap_future((pool or self._threads).submit(work))
                sent = True
                self._in_flight.add(call)
                call.add_done_callback(self._on_call_done)
                return await shielded(call)  # The slot stays occupied until the thread finishes.
        except ThreadStartError as error:
            raise AwsError(AwsFault.NETWORK, operation, "NoThread", text=str(error)) from error
        except TimeoutError as error:
            text = (
                f"no response within {timeout_s or 0:g} s"
                if sent
                else f"the request was not sent because {self._max_calls} earlier AWS calls "
                "are still in progress"
            )
            raise AwsError(AwsFault.NETWORK, operation, "TimedOut", text=text, role=role) from error

    def _on_call_done(self, call: asyncio.Future[Any]) -> None:
        self._in_flight.discard(call)
        self._slots.release()
        if not call.cancelled():
            call.exception()  # Mark the exception as retrieved, in case the caller has timed out.


def _run_with[T](timeouts: Timeouts, work: Callable[[], T]) -> T:
    """Run `work` in this worker thread, and apply `timeouts` to the requests that it sends."""
    with using(CALL_TIMEOUTS, timeouts):
        return work()
