"""Creation of an arbiter from its configuration, and the IAM permissions that the arbiter needs."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from agent.arbiters.conditional import PROBE_DOCUMENT, WRITE_SHARE, ConditionalArbiter
from agent.arbiters.dynamodb import DynamoDbStore
from agent.arbiters.s3 import S3Store
from agent.aws import AwsSession
from agent.config.schema.arbiter import ArbiterParameters, DynamoDbParameters, S3Parameters
from recovery_kits.contract import Permission

MIN_TIMEOUT_S, MAX_TIMEOUT_S = 0.2, 5.0  # The bounds of a call's timeout, regardless of `dead_after`.


def call_timeout_s(dead_after_ms: int) -> float:
    """Return the timeout of one arbiter call in seconds.

    It is a third of `dead_after`, within fixed bounds, so that an owner can retry before its lease expires.
    """
    return min(max(dead_after_ms / 3_000, MIN_TIMEOUT_S), MAX_TIMEOUT_S)


def open_arbiter(
    parameters: ArbiterParameters,
    cluster: str,
    *,
    region: str | None,
    dead_after_ms: int,
    thread_setup: Callable[[], None] | None = None,
) -> ConditionalArbiter:
    """Create the arbiter client for the named cluster. `region` applies if `parameters` specify none.

    Call this function in the event loop's thread, and `close` the result. The arbiter gets its own AWS
    session, so that votes and recovery kits never wait for each other's calls. `thread_setup` runs in that
    session's worker threads (see `precede` of `AwsSession`).
    """
    timeout_s = call_timeout_s(dead_after_ms)
    # A worker thread then times out at about the same time as its caller.
    write_ms = round(timeout_s * WRITE_SHARE * 1_000)
    aws = AwsSession(
        parameters.region or region,
        connect_timeout_ms=write_ms // 2,
        read_timeout_ms=write_ms,
        precede=thread_setup,
    )
    match parameters:
        case DynamoDbParameters():
            return ConditionalArbiter(DynamoDbStore(parameters, cluster, aws), timeout_s=timeout_s)
        case S3Parameters():
            return ConditionalArbiter(S3Store(parameters, cluster, aws), timeout_s=timeout_s)


def arbiter_permissions(
    parameters: ArbiterParameters, cluster: str, hierarchies: Iterable[str]
) -> tuple[Permission, ...]:
    """Return the IAM permissions that every node needs to vote on `hierarchies` and to run `kage check`."""
    match parameters:
        case DynamoDbParameters():
            return DynamoDbStore.permissions(parameters, cluster)
        case S3Parameters():
            return S3Store.permissions(parameters, cluster, (*hierarchies, PROBE_DOCUMENT))
