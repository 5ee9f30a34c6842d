"""An asyncio interface to AWS with bounded time, threads and memory.

An agent uses one session for all of its kits, and separate sessions for purposes such as the arbiter.

Invariants:
- No call keeps its caller waiting beyond its timeout, even if the worker thread hangs (slow DNS, or a
  response that arrives very slowly). A hung thread holds its slot until it finishes.
- At most `THREADS` calls are in flight. A caller that gets no free slot before its timeout receives an error.
- Each client is created once. Concurrent callers wait for the same worker thread to create it.
- The session does not retry failed calls, except for one throttled page of a list, because only the caller
  knows whether it is still allowed to act.
- A mutating call to a service that reflects the ownership of a hierarchy requires an `Authority`. The worker
  thread checks it again before sending, because the caller may have timed out long ago and another node may
  have taken over.
"""

from __future__ import annotations

import asyncio
import math
import re
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from agent.aws.errors import AwsError, AwsFault
from agent.aws.metadata import OPERATION, Machine, links, read_machine
from agent.aws.pagination import whole
from agent.aws.rate_limit import CHANGES, READS, ROUTE53, Bucket, Rate
from agent.aws.refresh import Upkeep
from recovery_kits.contract import Authority, Service

if TYPE_CHECKING:
    from agent.aws.client import Client
    from agent.aws.credentials import KeptCredentials
    from agent.aws.setup import CallLimits

T = TypeVar("T")
Caller = tuple[Service, str | None]  # a service and the ARN of the assumed role, if any
# The services whose objects, such as routes and DNS records, point at the owner of a hierarchy.
BY_AUTHORITY = frozenset({"ec2", "route53", "elbv2"})
THREADS = 16  # Also the connection pool size, so this many route tables can be changed concurrently.
PATIENCE_S = 2.0  # the longest that a call waits for the client-side rate limiter
GRACE_S = 0.5  # the time that a call may take in addition to its connect and read timeouts
RENEW_LIMIT_S = 10.0  # for a background refresh of credentials, which delays no call
LOAD_LIMIT_S = 20.0  # Loading botocore takes 0.5 s on an idle host.
METADATA_TIMEOUT_S = 1.0  # for each IMDS request, which the physical host serves locally
METADATA_LIMIT_S = 3.0  # for all IMDS requests that read the instance identity
LISTED_WITHIN_S = 60.0  # IMDS has been seen to list a new interface up to 30 s later than the kernel.
# The characters that STS rejects in a role session name, and the maximum length of that name.
SESSION_NAME_REST, SESSION_NAME_LENGTH = re.compile(r"[^A-Za-z0-9_+=,.@-]"), 64
READING = ("describe_", "get_", "list_", "search_")  # name prefixes of read-only operations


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
        """
        self._name = SESSION_NAME_REST.sub("-", name)[:SESSION_NAME_LENGTH]
        self._buckets = {
            ("ec2", True): Bucket(reads),
            ("ec2", False): Bucket(changes),
            ("elbv2", True): Bucket(reads),
            ("elbv2", False): Bucket(changes),
        }
        self._buckets["route53", True] = self._buckets["route53", False] = Bucket(route53)
        self._region = region  # None selects this instance's region.
        self._connect_s, self._read_s = connect_timeout_ms / 1_000, read_timeout_ms / 1_000
        self._threads = self._callers = ThreadPoolExecutor(THREADS, thread_name_prefix="aws")
        if precede is not None:
            self._callers = ThreadPoolExecutor(THREADS, thread_name_prefix="aws-first", initializer=precede)
        self._slots = asyncio.Semaphore(THREADS)
        self._under_way: set[asyncio.Future[Any]] = set()
        self._reading = asyncio.Lock()
        self._clients: dict[Caller, Client] = {}
        # Clients that are being created. An entry stays until its thread finishes, even if no caller waits.
        self._making: dict[Caller, asyncio.Future[Client]] = {}
        # Credentials by role ARN. The key None holds the node's own credentials.
        self._kept: dict[str | None, KeptCredentials] = {}
        self._keeping = threading.Lock()  # Worker threads add entries to `_credentials_by_role`.
        self._machine: Machine | None = None
        self._links = frozenset[str]()  # the host's MAC addresses when `_machine` was read
        # The monotonic time at which each MAC address was first seen, or -inf for those of the first read.
        self._came_s: dict[str, float] = {}
        self._upkeep: asyncio.Task[None] | None = None

    @property
    def under_way(self) -> int:
        """Return the number of calls running in worker threads, including those whose callers have timed
        out.
        """
        return len(self._under_way)

    @property
    def endpoint(self) -> str | None:
        """Return the EC2 endpoint URL, or None if the EC2 client has not been created yet."""
        client = self._clients.get(("ec2", None))
        return client.endpoint if client else None

    async def warm_up(self, services: Iterable[Service] = ("ec2",)) -> None:
        """Preload the clients of `services` and the instance identity, so that the first real call is fast.

        Raise AwsError if the instance identity or the credentials are unavailable. Later calls then try to
        load them again.
        """
        for service in services:
            await self.load(service)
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
        read_only = operation.startswith(READING)
        if service in BY_AUTHORITY and authority is None and not read_only:
            raise TypeError(f"{operation} is a mutating operation and requires the `authority` argument")
        timeout_s = self._connect_s + self._read_s + GRACE_S

        async def send(parameters: Mapping[str, Any]) -> dict[str, Any]:
            if service in BY_AUTHORITY:
                await self._wait_turn(service, operation, reading=read_only)
            client = await self.load(service, role)
            call = partial(client.call, operation, parameters, authority)
            return await self._in_thread(operation, timeout_s, call, role=role, pool=self._callers)

        if service == "ec2" and read_only:
            return await whole((await self.load(service, role)).takes(operation), parameters, send)
        return await send(parameters)

    async def load(self, service: Service, role: str | None = None) -> Client:
        """Return the client for `service`, creating it and assuming `role` on first use. Raise AwsError on
        failure.
        """
        self._look_after()
        region = self._region or (await self.identity()).region
        key = (service, role)
        if client := self._clients.get(key):
            return client
        if key not in self._making:
            creation = asyncio.ensure_future(self._in_thread("load", None, lambda: self._load(key, region)))
            creation.add_done_callback(lambda future: self._made(key, future))
            self._making[key] = creation
        try:
            async with asyncio.timeout(LOAD_LIMIT_S):
                return await asyncio.shield(self._making[key])
        except TimeoutError as error:
            text = f"the AWS client did not load within {LOAD_LIMIT_S:g} s"
            raise AwsError(AwsFault.NETWORK, "load", "TimedOut", text=text, role=role) from error

    async def identity(self) -> Machine:
        """Return the cached instance identity, reading it from IMDS on first use. Raise AwsError if that
        fails.
        """
        async with self._reading:
            return self._machine or await self._read_machine()

    async def refresh_identity(self) -> Machine:
        """Reread the instance identity from IMDS, for example after a network interface was attached or
        detached.

        If IMDS is unavailable, raise AwsError and keep the cached identity.
        """
        async with self._reading:
            return await self._read_machine()

    def close(self) -> None:
        """Release the session's threads and connections, without waiting for threads that are hung."""
        for task in (*self._under_way, *self._making.values(), self._upkeep):
            if task is not None:
                task.cancel()
        for pool in {self._threads, self._callers}:
            pool.shutdown(wait=False, cancel_futures=True)
        for client in self._clients.values():
            client.close()
        for credentials in self._kept.values():
            credentials.close()

    async def _wait_turn(self, service: Service, operation: str, *, reading: bool) -> None:
        bucket = self._buckets[service, reading]
        wait_s = bucket.take(PATIENCE_S)
        if wait_s is None:
            category = "read" if reading else "write"
            text = (
                f"the request was not sent because it exceeds this agent's rate limit of "
                f"{bucket.rate.per_s:g} {service} {category} requests per second"
            )
            raise AwsError(AwsFault.THROTTLED, operation, "OwnLimit", text=text)
        if wait_s > 0:
            await asyncio.sleep(wait_s)

    async def _read_machine(self) -> Machine:
        macs = links()
        now_s = time.monotonic()
        first_seen_s = now_s if self._came_s else -math.inf
        self._came_s = {mac: self._came_s.get(mac, first_seen_s) for mac in macs}
        new = frozenset(mac for mac, at_s in self._came_s.items() if now_s - at_s < LISTED_WITHIN_S)
        machine = await self._in_thread(OPERATION, METADATA_LIMIT_S, lambda: read_machine(METADATA_TIMEOUT_S))
        self._links, self._machine = macs, replace(machine, new=new)
        return self._machine

    def _look_after(self) -> None:
        """Start the background refresh task unless it is already running. `close` cancels it."""
        if self._upkeep is None:
            refresher = Upkeep(self._renewals, self._links_changed, self.refresh_identity)
            self._upkeep = asyncio.create_task(refresher.run(), name="aws upkeep")

    def _renewals(self) -> dict[str, Callable[[], Awaitable[object]]]:
        def renewal(credentials: KeptCredentials) -> Callable[[], Awaitable[object]]:
            return lambda: self._in_thread(
                "credentials", RENEW_LIMIT_S, credentials.renew, role=credentials.role
            )

        cached = list(self._kept.values())  # Copy the values, because worker threads add entries.
        return {entry.role or "this node": renewal(entry) for entry in cached if entry.due}

    def _links_changed(self) -> bool:
        try:
            return self._machine is not None and links() != self._links
        except AwsError:
            return False  # The next poll checks again.

    def _load(self, caller: Caller, region: str) -> Client:
        """Create a client and cache it, so that it is reused even if the original caller has timed out.

        This method blocks and runs in a worker thread.
        """
        from agent.aws.client import Client  # noqa: PLC0415 (takes 0.2 s, so not on the event loop)
        from agent.aws.setup import CallLimits  # noqa: PLC0415

        service, role = caller
        limits = CallLimits(
            connect_timeout_s=self._connect_s, read_timeout_s=self._read_s, connections=THREADS
        )
        client = Client(service, region, self._credentials(role, region, limits), limits)
        return self._clients.setdefault(caller, client)

    def _credentials(self, role: str | None, region: str, limits: CallLimits) -> KeptCredentials:
        from agent.aws.credentials import Assumed, own_credentials  # noqa: PLC0415

        with self._keeping:
            if None not in self._kept:
                self._kept[None] = own_credentials()
            if role is not None and role not in self._kept:
                self._kept[role] = Assumed(self._kept[None], role, self._name, region=region, limits=limits)
            return self._kept[role]

    def _made(self, caller: Caller, made: asyncio.Future[Client]) -> None:
        del self._making[caller]
        if not made.cancelled():
            made.exception()  # Mark the exception as retrieved, in case every caller has timed out.

    async def _in_thread(
        self,
        operation: str,
        limit_s: float | None,
        work: Callable[[], T],
        *,
        role: str | None = None,
        pool: ThreadPoolExecutor | None = None,
    ) -> T:
        """Run `work` in a worker thread, and raise AwsError if it has not finished within `timeout_s`.

        Pass None as the timeout only if the caller enforces its own.
        """
        sent = False
        try:
            async with asyncio.timeout(limit_s):
                await self._slots.acquire()
                call = asyncio.wrap_future(self._submit(operation, work, pool or self._threads))
                sent = True
                self._under_way.add(call)
                call.add_done_callback(self._ended)
                return await asyncio.shield(call)  # The slot stays occupied until the thread finishes.
        except TimeoutError as error:
            text = (
                f"no response within {limit_s or 0:g} s"
                if sent
                else f"the request was not sent because {THREADS} earlier calls are still in progress"
            )
            raise AwsError(AwsFault.NETWORK, operation, "TimedOut", text=text, role=role) from error

    def _submit(self, operation: str, work: Callable[[], T], pool: ThreadPoolExecutor) -> Future[T]:
        try:
            return pool.submit(work)
        # The host has run out of threads. An existing pool thread may still run `work`.
        except RuntimeError as error:
            self._slots.release()
            raise AwsError(AwsFault.NETWORK, operation, "NoThread", text=str(error)) from error

    def _ended(self, call: asyncio.Future[Any]) -> None:
        self._under_way.discard(call)
        self._slots.release()
        if not call.cancelled():
            call.exception()  # Mark the exception as retrieved, in case the caller has timed out.
