"""EC2's lists, each as one answer, whether it comes on one page or on many.

In an account with very many things EC2 refuses a list that isn't asked for in pages, or never finishes it.
Source: the EC2 developer guide, "Pagination".
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from agent.aws.errors import AwsError, AwsFault

PAGE = 100  # the most that every list allows on a page
MOST_PAGES = 50  # then the search is too wide
AGAIN_S = 0.2  # before a page that was throttled is asked for once more
TOKEN, LENGTH = "NextToken", "MaxResults"

Ask = Callable[[Mapping[str, Any]], Awaitable[dict[str, Any]]]


async def whole(takes: Collection[str], parameters: Mapping[str, Any], ask: Ask) -> dict[str, Any]:
    """All pages of what `ask` is answered; `takes`: the parameters that the operation knows.

    A caller that names pages itself gets those alone. Raises AwsError.
    """
    if parameters.keys() & {TOKEN, LENGTH}:
        return await ask(parameters)
    if {TOKEN, LENGTH} <= set(takes) and parameters.keys() <= {"Filters"}:  # EC2 takes it beside no ids
        parameters = {**parameters, LENGTH: PAGE}
    found: dict[str, Any] = {}
    for _ in range(MOST_PAGES):
        try:
            page = await ask(parameters)
        except AwsError as error:
            if not (found and error.kind is AwsFault.THROTTLED):
                raise
            await asyncio.sleep(AGAIN_S)  # once: else who calls would ask for all pages before it again
            page = await ask(parameters)
        token = page.pop(TOKEN, None)
        for name, value in page.items():
            found[name] = found.get(name, []) + value if isinstance(value, list) else value
        if not token:
            return found
        parameters = {**parameters, TOKEN: token}
    text = f"more than {MOST_PAGES} pages"
    raise AwsError(
        AwsFault.REFUSED, "EC2's list", "TooMany", text=text, step="limit the search, by a tag or to one VPC"
    )
