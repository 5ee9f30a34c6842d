"""Validates the paths for which a pool's cache also serves requests with cookies."""

import re
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.toml.values import show

CachePath = Annotated[str, Meta(title="a URL path", pattern=r"^/[!-)+-~]*\*?\Z", examples=["/static/*"])]
# Backends disagree about the meaning of these spellings: `/static/..%2Faccount` may be a personal page. Both
# Python and HAProxy evaluate the expression, and ignore case.
AMBIGUOUS_PATH = r"[;?#\x5c]|//|/[.]([./]|$)|%([01].|2[35ef]|3[bf]|5c|c[01]|(?![0-9a-f]{2}))"


def check_cache_paths(paths: Iterable[str]) -> None:
    """Raise BadParameter for an entry of `cache_paths` that no request can match."""
    for path in paths:
        if match := re.search(AMBIGUOUS_PATH, path, re.IGNORECASE):
            raise BadParameter(
                "cache_paths",
                f"{show(path)} can never match, because it contains {show(match[0])}. Write a plain path "
                'without a query, such as "/static/*".',
            )
