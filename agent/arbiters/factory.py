"""Creation of an arbiter from its configuration, and the IAM permissions that the arbiter needs."""

from collections.abc import Callable, Iterable

from agent.arbiters.conditional import MAX_REQUESTS, PROBE_DOCUMENT, WRITE_SHARE, ConditionalArbiter
from agent.arbiters.dynamodb import DynamoDbStore
from agent.arbiters.s3 import S3Store
from agent.aws import AwsSession
from agent.config.schema.arbiter import ArbiterParameters, DynamoDbParameters, S3Parameters
from recovery_kits.contract import Permission

MIN_TIMEOUT_S, MAX_TIMEOUT_S = 0.2, 5.0  # The bounds of a call's timeout, regardless of `dead_after`.
MAX_HIERARCHIES = 50  # With up to this many hierarchies, no request waits for a thread during an outage.
# A hierarchy sends up to `MAX_REQUESTS` requests per call timeout. An abandoned request holds its thread
# while it connects and while it waits for the response, which is for up to two such timeouts.
MAX_THREADS = MAX_HIERARCHIES * MAX_REQUESTS * 2


def call_timeout_s(dead_after_ms: int) -> float:
    """Return the time in seconds within which an arbiter call is expected to end.

    It is a third of `dead_after`, within fixed bounds, so that an owner can retry before its lease expires.
    """
    return min(max(dead_after_ms / 3_000, MIN_TIMEOUT_S), MAX_TIMEOUT_S)


def max_call_timeout_s(dead_after_ms: int) -> float:
    """Return the time in seconds after which a slow arbiter call is abandoned.

    It is half of `dead_after`. A lease counts from its request, so a slower renewal would come too late.
    """
    return max(dead_after_ms / 2_000, MIN_TIMEOUT_S)


def open_arbiter(
    parameters: ArbiterParameters,
    cluster: str,
    *,
    region: str | None,
    dead_after_ms: int,
    thread_setup: Callable[[], None] | None = None,
    connect_timeout_ms: int = 0,
    keep_connected: bool = True,
) -> ConditionalArbiter:
    """Create the arbiter client for the named cluster. `region` applies if `parameters` specify none.

    Call this function in the event loop's thread, and `close` the result. The arbiter gets its own AWS
    session, so that votes and recovery kits never wait for each other's calls. `thread_setup` runs in that
    session's worker threads (see `precede` of `AwsSession`). The connect timeout follows from
    `dead_after_ms`, and `connect_timeout_ms` can raise it. `keep_connected` keeps an idle connection open.
    """
    timeout_s, max_timeout_s = call_timeout_s(dead_after_ms), max_call_timeout_s(dead_after_ms)
    max_ms = round(max_timeout_s * 1_000)  # A worker thread times out at about the same time as its caller.
    aws = AwsSession(
        parameters.region or region,
        connect_timeout_ms=min(max(round(timeout_s * WRITE_SHARE * 500), connect_timeout_ms), max_ms),
        read_timeout_ms=max_ms,
        precede=thread_setup,
        keep_connected=keep_connected,
        threads=MAX_THREADS,
    )
    match parameters:
        case DynamoDbParameters():
            return ConditionalArbiter(
                DynamoDbStore(parameters, cluster, aws), timeout_s=timeout_s, max_timeout_s=max_timeout_s
            )
        case S3Parameters():
            return ConditionalArbiter(
                S3Store(parameters, cluster, aws), timeout_s=timeout_s, max_timeout_s=max_timeout_s
            )


def arbiter_permissions(
    parameters: ArbiterParameters, cluster: str, hierarchies: Iterable[str]
) -> tuple[Permission, ...]:
    """Return the IAM permissions that every node needs to vote on `hierarchies` and to run `kage check`."""
    match parameters:
        case DynamoDbParameters():
            return DynamoDbStore.permissions(parameters, cluster)
        case S3Parameters():
            return S3Store.permissions(parameters, cluster, (*hierarchies, PROBE_DOCUMENT))
