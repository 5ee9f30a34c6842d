"""Fetches all pages of an EC2 list operation and merges them into one response.

In an account with very many objects, an unpaginated list request is rejected or never completes. Source: the
EC2 developer guide, "Pagination".
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from agent.aws.errors import AwsError, AwsFault

PAGE = 100  # the largest page size that every list operation accepts
MOST_PAGES = 50  # A query that returns more pages is rejected as too broad.
AGAIN_S = 0.2  # the delay before the single retry of a throttled page
TOKEN, LENGTH = "NextToken", "MaxResults"

Ask = Callable[[Mapping[str, Any]], Awaitable[dict[str, Any]]]


async def whole(takes: Collection[str], parameters: Mapping[str, Any], ask: Ask) -> dict[str, Any]:
    """Fetch every page with `fetch_page` and return the merged response, or raise AwsError.

    `accepted_parameters` are the parameter names that the operation accepts. If `parameters` already contains
    NextToken or MaxResults, the caller handles pagination itself and gets only that page.
    """
    if parameters.keys() & {TOKEN, LENGTH}:
        return await ask(parameters)
    # EC2 rejects MaxResults in a request that names object IDs.
    if {TOKEN, LENGTH} <= set(takes) and parameters.keys() <= {"Filters"}:
        parameters = {**parameters, LENGTH: PAGE}
    merged: dict[str, Any] = {}
    for _ in range(MOST_PAGES):
        try:
            page = await ask(parameters)
        except AwsError as error:
            if not (merged and error.kind is AwsFault.THROTTLED):
                raise
            # Retry once here, because a retry by the caller would fetch all earlier pages again.
            await asyncio.sleep(AGAIN_S)
            page = await ask(parameters)
        token = page.pop(TOKEN, None)
        for name, value in page.items():
            merged[name] = merged.get(name, []) + value if isinstance(value, list) else value
        if not token:
            return merged
        parameters = {**parameters, TOKEN: token}
    text = f"the result has more than {MOST_PAGES} pages"
    raise AwsError(
        AwsFault.REFUSED,
        "EC2 list request",
        "TooMany",
        text=text,
        step="restrict the query to a tag or to one VPC",
    )
