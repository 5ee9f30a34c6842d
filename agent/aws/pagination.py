"""Fetches all pages of an EC2 list operation and merges them into one response.

In an account with very many objects, an unpaginated list request is rejected or never completes. Source: the
EC2 developer guide, "Pagination".
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from agent.aws.errors import AwsError, AwsFault

PAGE_SIZE = 100  # the largest page size that every list operation accepts
MAX_PAGES = 50  # A query that returns more pages is rejected as too broad.
# EC2 may filter each page of an owner's snapshots or images after it has cut it, so the pages must be able to
# cover the 100,000 snapshots that a region allows.
OWNER_PARAMETERS = frozenset({"OwnerIds", "Owners"})
OWNER_PAGE_SIZE = 1_000
MAX_OWNER_PAGES = 200
RETRY_DELAY_S = 0.2  # the delay before the single retry of a throttled page
NEXT_TOKEN, MAX_RESULTS = "NextToken", "MaxResults"

FetchPage = Callable[[Mapping[str, Any]], Awaitable[dict[str, Any]]]


async def fetch_all_pages(
    accepted_parameters: Collection[str], parameters: Mapping[str, Any], fetch_page: FetchPage
) -> dict[str, Any]:
    """Fetch every page with `fetch_page` and return the merged response, or raise AwsError.

    `accepted_parameters` are the parameter names that the operation accepts. If `parameters` already contains
    NextToken or MaxResults, the caller handles pagination itself and gets only that page.
    """
    if parameters.keys() & {NEXT_TOKEN, MAX_RESULTS}:
        return await fetch_page(parameters)
    is_by_owner = not OWNER_PARAMETERS.isdisjoint(parameters)
    max_pages = MAX_OWNER_PAGES if is_by_owner else MAX_PAGES
    # EC2 rejects MaxResults in a request that names object IDs.
    names_objects = not parameters.keys() <= {"Filters", *OWNER_PARAMETERS}
    if {NEXT_TOKEN, MAX_RESULTS} <= set(accepted_parameters) and not names_objects:
        parameters = {**parameters, MAX_RESULTS: OWNER_PAGE_SIZE if is_by_owner else PAGE_SIZE}
    merged: dict[str, Any] = {}
    for _ in range(max_pages):
        try:
            page = await fetch_page(parameters)
        except AwsError as error:
            if not (merged and error.kind is AwsFault.THROTTLED):
                raise
            # Retry once here, because a retry by the caller would fetch all earlier pages again.
            await asyncio.sleep(RETRY_DELAY_S)
            page = await fetch_page(parameters)
        token = page.pop(NEXT_TOKEN, None)
        for name, value in page.items():
            merged[name] = merged.get(name, []) + value if isinstance(value, list) else value
        if not token:
            return merged
        parameters = {**parameters, NEXT_TOKEN: token}
    text = f"the AWS query returned too many results (more than {max_pages} pages)"
    raise AwsError(
        AwsFault.REFUSED,
        "EC2 list request",
        "TooMany",
        text=text,
        step="restrict the query to a tag or to one VPC",
    )
