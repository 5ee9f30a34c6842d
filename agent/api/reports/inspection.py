"""Report types for the details of one resource, and for the metrics that the web console charts."""

import msgspec


class PoolSample(msgspec.Struct, frozen=True, kw_only=True):
    """The counters of one backend pool on the active load balancer. They restart when HAProxy reloads."""

    tag: str
    pool: str
    node: str
    polled_ms: int  # The time at which the counters were read, on the monotonic clock of `node`.
    requests: int  # Connections, if the pool is not HTTP.
    errors: int  # Responses with a 5xx status, or failed connections if the pool is not HTTP.
    answer_ms: int  # The mean total time of the last 1,024 requests.


class SampleReport(msgspec.Struct, frozen=True, kw_only=True):
    """The current values of the charted metrics. A value that is unknown is omitted."""

    pools: list[PoolSample]
    lag_bytes: dict[str, dict[str, int]] = {}  # The data that a replica lacks, by mirror and target node.
    rtt_ms: dict[str, dict[str, float]] = {}  # The heartbeat round-trip time, by peer and comm path.
