"""Computes the order in which all hierarchies and pools are started and stopped together.

A hierarchy or pool starts once everything in its `after` list is in service, and stops before those do. A
load balancer stops as late as this allows, so that clients get its error page in the meantime.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec


class Together(msgspec.Struct, frozen=True, kw_only=True):
    """The ordering constraints of one hierarchy or pool when the whole cluster is started or stopped."""

    name: str
    is_pool: bool = False
    starts_after: list[str] = []
    stops_after: list[str] = []
    stopped_with_all: bool = False  # stopped by `kage stop --all`, and not started since


def ordering_constraints(
    after: Mapping[str, Collection[str]],
    *,
    pools: Collection[str],
    balancers: Collection[str],
    stopped_with_all: Collection[str],
) -> list[Together]:
    """Return the start and stop constraints of every hierarchy and pool.

    `after` maps each name to the hierarchies and pools that must be in service before it starts.
    """
    # A balancer must not wait for its own dependencies to stop, because they wait for the balancer.
    needed = set(_all_dependencies(after, balancers))
    return [
        Together(
            name=name,
            is_pool=name in pools,
            starts_after=sorted(after[name]),
            stops_after=[
                other
                for other in after
                if name in after[other] or (name in balancers and other not in {*needed, *balancers})
            ],
            stopped_with_all=name in stopped_with_all,
        )
        for name in after
    ]


def _all_dependencies(after: Mapping[str, Collection[str]], names: Iterable[str]) -> Iterator[str]:
    """Yield the direct and indirect start dependencies of `names`."""
    for name in names:
        yield from after[name]
        yield from _all_dependencies(after, after[name])
