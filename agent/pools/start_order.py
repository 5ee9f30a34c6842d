"""The order in which everything is started, and stopped.

A hierarchy or pool starts once what it is `after` is in service, and stops before that. A load balancer stops
as late as that allows: meanwhile clients get its sorry page.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec


class Together(msgspec.Struct, frozen=True, kw_only=True):
    """One hierarchy or pool, among all."""

    name: str
    is_pool: bool = False
    starts_after: list[str] = []
    stops_after: list[str] = []
    stopped_with_all: bool = False  # by `kage out-of-service --all`, and nobody has started it since


def in_order(
    after: Mapping[str, Collection[str]],
    *,
    pools: Collection[str],
    balancers: Collection[str],
    stopped_with_all: Collection[str],
) -> list[Together]:
    """All of them; `after`: for each hierarchy and pool what it waits for."""
    needed = set(_all_below(after, balancers))  # a balancer that waited for these would wait for itself
    return [
        Together(
            name=name,
            is_pool=name in pools,
            starts_after=sorted(after[name]),
            stops_after=[
                each
                for each in after
                if name in after[each] or (name in balancers and each not in {*needed, *balancers})
            ],
            stopped_with_all=name in stopped_with_all,
        )
        for name in after
    ]


def _all_below(after: Mapping[str, Collection[str]], names: Iterable[str]) -> Iterator[str]:
    """What these wait for, and what that waits for."""
    for name in names:
        yield from after[name]
        yield from _all_below(after, after[name])
