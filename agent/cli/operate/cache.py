"""`kage cache purge`, and the description of a pool's cache in `kage pools`."""

from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.reports.balancers import PoolDetails
from agent.terminal.output import print_response


def purge(options: Namespace) -> int:
    """Run `kage cache purge`: discard a pool's cached responses on all nodes."""
    response = AgentClient(options.socket).purge_cache(options.pool)
    return print_response(
        response, "`kage pools` shows the current state", json=options.json, refusal_prefix=""
    )


def describe_cache(details: PoolDetails) -> str:
    """Return the size and the hit rate of a pool's cache."""
    hits, lookups = details.cache_hits, details.cache_lookups
    rate = f"hit rate {100 * hits // lookups}% ({hits} of {lookups} lookups)" if lookups else "no lookups yet"
    return f"cache: {details.cache_mib} MiB, {rate}"
