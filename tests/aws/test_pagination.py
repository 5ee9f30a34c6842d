"""Tests for the pagination of lists that are selected by their owner."""

import asyncio

from agent.aws.pagination import fetch_all_pages

ACCEPTED = ("Filters", "MaxResults", "NextToken", "OwnerIds", "SnapshotIds")


def test_snapshot_is_found_on_the_last_page_of_a_full_account():
    async def fetch(request):
        end = int(request.get("NextToken", 0)) + request["MaxResults"]
        return {"Snapshots": [], "NextToken": str(end)} if end < 100_000 else {"Snapshots": ["last"]}

    request = {"OwnerIds": ["self"], "Filters": []}
    assert asyncio.run(fetch_all_pages(ACCEPTED, request, fetch)) == {"Snapshots": ["last"]}


def test_request_that_names_snapshots_has_no_page_size():
    async def fetch(request):
        return {"Keys": sorted(request)}

    request = {"OwnerIds": ["self"], "SnapshotIds": ["snap-1"]}
    assert asyncio.run(fetch_all_pages(ACCEPTED, request, fetch)) == {"Keys": ["OwnerIds", "SnapshotIds"]}
