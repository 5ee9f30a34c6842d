"""Sums the statistics of a self-balancing load balancer over its gateways."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from agent.api.reports.balancers import ClassView, PoolDetails, PoolMemberView


def sum_gateways(owner: PoolDetails, gateways: Collection[PoolDetails]) -> PoolDetails:
    """Return the owner's view of a pool with the traffic of all `gateways`, which include the owner."""
    return replace(
        owner,
        waiting=sum(gateway.waiting for gateway in gateways),
        cache_lookups=sum(gateway.cache_lookups for gateway in gateways),
        cache_hits=sum(gateway.cache_hits for gateway in gateways),
        members=_sum_rows(
            owner.members,
            (member for gateway in gateways for member in gateway.members),
            counters=("total", "under_way", "at_once"),
            means=("answer_ms",),
        ),
        classes=_sum_rows(
            owner.classes,
            (view for gateway in gateways for view in gateway.classes),
            counters=("requests", "refused", "in_time"),
            means=("lately_percent", "wait_ms", "service_ms"),
        ),
    )


def _sum_rows[Row: (PoolMemberView, ClassView)](
    rows: Iterable[Row], parts: Iterable[Row], *, counters: Sequence[str], means: Sequence[str]
) -> list[Row]:
    """Replace the `counters` of each row by their sums, and weight its `means` by the first counter."""
    by_name: dict[str, list[Row]] = defaultdict(list)
    for part in parts:
        by_name[part.name].append(part)
    summed = []
    for row in rows:
        values = {key: sum(getattr(part, key) for part in by_name[row.name]) for key in counters}
        for key in means:
            known = [part for part in by_name[row.name] if getattr(part, key) is not None]
            if weight := sum(getattr(part, counters[0]) for part in known):
                values[key] = sum(getattr(part, key) * getattr(part, counters[0]) for part in known) // weight
        summed.append(replace(row, **values))
    return summed
